"""Runs the private node, which `edgecache.cached` starts for a user who has no other.

Any user can connect to a loopback port, so this node opens none. It serves HTTP on a Unix socket in its run directory.
Its other Unix sockets are abstract and have no permissions, so they check the credentials of each connection.
"""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NoReturn

from ..common import private_node
from ..common.discovery.address_book import AddressBook
from ..common.files import read_small_file
from ..common.resources import raise_descriptor_limit, trim_heap_periodically, tune_allocator
from ..common.tasks import TaskSet
from . import config as configuration
from .device import DISK_DIRECTORY, build_machine
from .identity import Identity, claim
from .node import Node
from .process import HTTP_BACKLOG, create_http_runner, serve_local_clients, stop_on_signals, wait_for_disk
from .settings import Settings
from .store.disk.files import disk_usage_bytes

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from ..common.network.base import Address
    from .config import Config

MEMORY_BYTES_MAX: Final = 256 * 1024**2
DISK_BYTES_MAX: Final = 1024**3
# The node exits this long after its last client has disconnected.
IDLE_S: Final = 600.0
POLL_S: Final = 0.25

# Other variables could make the node listen on the network or contact a cluster.
_HONORED_VARIABLES: Final = ("EDGECACHE_MEMORY", "EDGECACHE_DISK", "EDGECACHE_MAX_AGE")
_NO_ADDRESS: Final = ("127.0.0.1", 0)

_log = logging.getLogger(__name__)


class _NoNetwork:
    """A `Network` without sockets. It is also its own `Server` and `DatagramSocket`."""

    address: Address = _NO_ADDRESS

    async def connect(self, protocol_factory: object, address: Address) -> NoReturn:
        raise ConnectionRefusedError("a private node joins no cluster")

    async def listen(self, protocol_factory: object, address: Address) -> _NoNetwork:
        return self

    async def bind_datagrams(self, receive: object, address: Address) -> _NoNetwork:
        return self

    def send(self, data: bytes, address: Address) -> None:
        """Drop the datagram."""

    def close(self) -> None:
        """There is nothing to close."""


async def serve(
    directory: private_node.RunDirectory,
    root: Path | None,
    environment: Mapping[str, str],
    on_ready: Callable[[Path | None], None],
) -> None:
    """Serve until the node is idle, its socket is deleted or a signal arrives. The caller must hold the `PrivateLock`.

    `on_ready` receives the data directory, which is None if none is writable.
    """
    config = configuration.load([], {name: environment[name] for name in _HONORED_VARIABLES if environment.get(name)})
    raise_descriptor_limit()
    tune_allocator()
    loop, stop = asyncio.get_running_loop(), stop_on_signals()
    async with AsyncExitStack() as stack:
        identity_lock = await asyncio.to_thread(claim, None, root)
        stack.callback(identity_lock.release)
        identity = identity_lock.identity
        node = await _create_node(config, identity)
        stack.push_async_callback(node.stop)
        await node.start()
        await wait_for_disk(node)
        if (unix_server := await serve_local_clients(node, identity, is_private=True)) is not None:
            stack.callback(unix_server.close)
        runner = await create_http_runner(node, [private_node.HOST], ())
        http, used_at = runner.server, loop.time()
        assert http is not None

        def accept() -> asyncio.BaseProtocol:
            nonlocal used_at
            used_at = loop.time()
            return http()

        server = await loop.create_unix_server(accept, str(directory.socket), backlog=HTTP_BACKLOG)
        background: TaskSet[None] = TaskSet()
        background.start(trim_heap_periodically())
        stack.push_async_callback(background.close)
        _log.info("private node %s, process %d, data in %s", identity.id[:8], os.getpid(), identity.data_dir)
        on_ready(identity.data_dir)
        while not stop.is_set() and os.path.exists(directory.socket) and loop.time() - used_at < IDLE_S:  # noqa: ASYNC240
            await asyncio.sleep(POLL_S)
            if http.connections or node.client_handler.has_clients:
                used_at = loop.time()
        server.close()
        with suppress(OSError):
            directory.socket.unlink()
        await runner.cleanup()
        await node.leave()


async def _create_node(config: Config, identity: Identity) -> Node:
    """Create a node without an encoder, a network or the peers that an earlier user of its directory knew."""
    disk_bytes = None if identity.data_dir is None else await asyncio.to_thread(_adopt_directory, identity.data_dir)
    config = replace(
        config, no_encoder=True, no_mdns=True, disk_bytes=disk_bytes if config.disk_bytes is None else config.disk_bytes
    )
    settings = Settings(
        name="private",
        cluster=config.cluster,
        replicas=config.replicas,
        memory_bytes=config.memory_bytes or min(MEMORY_BYTES_MAX, configuration.default_memory_bytes()),
        peer_listen=_NO_ADDRESS,
        http=_NO_ADDRESS,
        max_age_s=config.max_age_s,
    )
    machine = await build_machine(config, (), identity, settings, None)
    return Node(settings, identity, replace(machine, network=_NoNetwork(), address_book=AddressBook(None)))


def _adopt_directory(data_dir: Path) -> int:
    """Mark `data_dir` as private and return its disk budget, which spares the entries that a regular node has left."""
    marker, used_bytes = data_dir / private_node.MARKER, disk_usage_bytes(data_dir / DISK_DIRECTORY)
    try:
        inherited_bytes = int(read_small_file(marker, 32) or b"")
    except (OSError, ValueError):
        inherited_bytes = used_bytes
        with suppress(OSError):
            marker.write_bytes(b"%d\n" % inherited_bytes)
    own_bytes = min(DISK_BYTES_MAX, configuration.default_disk_bytes(data_dir, used_bytes))
    return own_bytes and own_bytes + inherited_bytes

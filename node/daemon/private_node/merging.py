"""Keeps the private directories under one root consistent, and merges them as soon as they are free.

There are several if machines have used the cache at the same time, or if an earlier release gave each machine its own.
A node writes to another's directory only by adding files to its inbox. They carry tombstones and invalidations, so that
a delete on one machine reaches the entries of all.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from ....common.files import load_small_file, replace_small_file
from ....common.private_node import MARKER
from ....protocol.errors import InvalidValue
from ....protocol.messages import Stamp, Writer
from ...ordering.ordered_write import UNCHAINED, OrderedWrite
from ...ordering.tombstone_names import is_valid_name
from ...validity.versions.version_table import VersionRecord
from .directories import is_requested, list_shared_directories, remove_directory, try_claim

if TYPE_CHECKING:
    from ...node import Node
    from ...tiers.identity import Identity

MESSAGE_TOMBSTONES_MAX: Final = 4096
MESSAGE_BYTES_MAX: Final = 1024 * 1024
# The pause after a failed merge, which may have copied gigabytes.
RETRY_S: Final = 60.0
_INBOX: Final = "inbox"
_SUFFIX: Final = ".msgpack"

_log = logging.getLogger(__name__)


class Deletions(msgspec.Struct, frozen=True):
    """A message in an inbox."""

    tombstones: list[tuple[bytes, Stamp, Writer]] = []
    """Each has a name, a stamp and a writer."""
    versions: dict[str, VersionRecord] = {}

    def __post_init__(self) -> None:
        if any(not is_valid_name(name) for name, _, _ in self.tombstones):
            raise ValueError("a tombstone names neither an image nor a key")


class DirectoryMerger:
    """Connects the node of `data_dir` to the other private directories. `open_node` creates a node for one of them."""

    def __init__(self, node: Node, data_dir: Path, open_node: Callable[[Identity], Awaitable[Node]]) -> None:
        self._node, self._data_dir, self._open_node = node, data_dir, open_node
        self._retry_at: dict[Path, float] = {}
        # The clock and the versions that each directory has been sent, by its path and the time of its creation.
        self._sent: dict[tuple[Path, int], tuple[int, dict[str, VersionRecord]]] = {}

    async def exchange_deletions(self) -> None:
        """Apply the other nodes' deletes, and send them this node's."""
        await self._read_inbox(self._data_dir)
        state = self._node.order.clock, dict(self._node.versions.table.current())
        sent = {}
        for directory in await self._list_others():
            with suppress(OSError):  # The next call tries again.
                recipient = directory, (await asyncio.to_thread((directory / MARKER).stat)).st_mtime_ns
                previous = self._sent.get(recipient, (0, {}))
                if previous != state:
                    for message in _list_deletions(self._node, after=previous[0]):
                        await asyncio.to_thread(_post, directory, message)
                sent[recipient] = state
        self._sent = sent

    async def merge_free_directories(self) -> None:
        """Move the entries of each directory that no node is using into this node, and delete that directory."""
        now = asyncio.get_running_loop().time
        for directory in await self._list_others():
            if now() < self._retry_at.get(directory, 0) or await asyncio.to_thread(is_requested, directory):
                continue
            if (lock := try_claim(directory)) is None:
                continue
            try:
                await self._merge(directory, await self._open_node(lock.identity))
                await asyncio.to_thread(remove_directory, directory)
                _log.info("merged %s", directory)
            except OSError as error:
                self._retry_at[directory] = now() + RETRY_S
                _log.warning("%s keeps its entries for now: %s", directory, error)
            finally:
                lock.release()

    async def _list_others(self) -> list[Path]:
        directories = await asyncio.to_thread(list_shared_directories, self._data_dir.parent)
        return [each for each in directories if each != self._data_dir]

    async def _merge(self, directory: Path, source: Node) -> None:
        """Move the entries of `source` to this node. Safe to retry after an interruption."""
        target = self._node
        try:
            await source.start()
            await source.persistence.is_restored.wait()
            await target.persistence.is_restored.wait()
            await self._read_inbox(directory)
            for sender, receiver in ((source, target), (target, source)):  # Deletes apply even if the copy fails.
                for message in _list_deletions(sender, after=0):
                    _apply(message, receiver)
            await _copy_entries(source, target)
            if (disk := source.store.disk_gate.tier) is not None:
                await source.store.sweeps.remove_encoder(*disk.encoder_digests())
            await source.leave()
        finally:
            await source.stop()

    async def _read_inbox(self, directory: Path) -> None:
        paths = await asyncio.to_thread(_list_inbox, directory)
        for path in paths:
            message = await asyncio.to_thread(
                load_small_file, path, MESSAGE_BYTES_MAX, msgspec.msgpack.Decoder(Deletions).decode
            )
            _apply(message or Deletions(), self._node)
        if paths and await _save_deletions(self._node):
            for path in paths:
                with suppress(OSError):
                    await asyncio.to_thread(path.unlink)


def _list_inbox(directory: Path) -> list[Path]:
    return sorted((directory / _INBOX).glob(f"*{_SUFFIX}"))


def _list_deletions(node: Node, *, after: int) -> list[Deletions]:
    """Return the current versions of `node`, and its tombstones with stamps above `after`."""
    tombstones = [row for rows, _ in node.order.tombstones.scan(lambda stamps, _: stamps > after) for row in rows]
    messages = [Deletions(versions=dict(versions))] if (versions := node.versions.table.current()) else []
    for start in range(0, len(tombstones), MESSAGE_TOMBSTONES_MAX):
        messages.append(Deletions(tombstones[start : start + MESSAGE_TOMBSTONES_MAX]))
    return messages


def _post(directory: Path, message: Deletions) -> None:
    (directory / _INBOX).mkdir(mode=0o700, exist_ok=True)
    replace_small_file(directory / _INBOX / (os.urandom(16).hex() + _SUFFIX), msgspec.msgpack.encode(message))


def _apply(message: Deletions, node: Node) -> None:
    writes = defaultdict(list)
    for name, stamp, writer in message.tombstones:
        writes[stamp, writer].append(name)
    for (stamp, writer), names in sorted(writes.items()):
        node.local_writer.apply(OrderedWrite(names, stamp, UNCHAINED, "another private node", writer))
    table = node.versions.table
    for encoder, record in message.versions.items():
        with suppress(InvalidValue):
            if table.merge_current(encoder, record):
                node.store.sweeps.remove_outdated(table.is_current, node.versions.registry.known())


async def _save_deletions(node: Node) -> bool:
    return await node.persistence.save_writes() and await node.persistence.save_versions()


async def _copy_entries(source: Node, target: Node) -> None:
    """Store the valid entries that only `source` has in `target`. Raises `OSError` unless that is durable."""
    _check_disks(source, target)
    for keys in source.store.scan_keys():
        for key in keys:
            await target.store.wait_for_disk()
            _check_disks(source, target)
            if (payload := await source.store.read(key)) is None:
                if source.store.is_on_disk(key):
                    raise OSError("an entry could not be read")
            elif key not in target.store and target.validity.may_store(payload):
                target.order.observe(payload.stamp)
                target.versions.registry.register_payload(payload)
                target.store.put(payload.with_buffer(memoryview(bytes(payload.data))), is_bulk=True)
        await asyncio.sleep(0)
    if not (await _save_deletions(target) and await target.store.flush()):
        raise OSError("the merged entries could not be saved")
    _check_disks(source, target)


def _check_disks(*nodes: Node) -> None:
    for node in nodes:
        if node.store.disk is None:
            raise OSError("this node has no disk tier")
        if (error := node.store.disk.tier.last_error) is not None:
            raise OSError(error)

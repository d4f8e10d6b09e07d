"""Builds the `Machine` of a real node from its configuration: sockets, files and the encoder process."""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import random
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ..common.discovery.address_book import AddressBook
from ..common.discovery.interfaces import own_addresses
from ..common.discovery.mdns import MdnsDiscovery
from ..common.network.cluster_key import ClusterKey
from ..common.network.routes import has_route
from ..common.network.tcp import TcpNetwork
from ..common.stats import Stats
from ..encoder.worker.worker import EncoderWorker
from .config import Config, default_disk_bytes
from .eviction.policies import POLICIES
from .identity import Identity
from .machine import Machine
from .setting_values import DISK_BYTES_MIN, cloud_node_address
from .settings import Settings
from .store.disk.disk import READS_MAX, DiskStore
from .store.disk.files import RealDirectory, held_bytes
from .store.disk.index import ENTRY_MEMORY_BYTES
from .store.disk.threads import RealThreads
from .store.memory.readings import MemoryReadings
from .store.memory.shared import SharedMemory
from .validity.legacy import read_removals_file
from .validity.remembered_versions import RememberedVersions
from .validity.write_log import WriteLog

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..common.network.base import Network
    from ..protocol.conversion import Conversion
    from .access_log import AccessLog
    from .store.cloud.cloud import Remote
    from .store.tier import Cloud

TINY = "edgecache/tiny"
DISK_DIRECTORY = "features"
WRITES_DIRECTORY = "writes"
# Hot disk entries are also in memory, which reports their accesses to the disk tier. S3-FIFO filters one-hit wonders.
DISK_POLICY = "s3-fifo"
# The disk index lives in memory and is limited to an eighth of the memory tier's size.
INDEX_SHARE = 8
ENTRIES_MIN = 1024

_log = logging.getLogger(__name__)


async def machine_of(
    config: Config,
    keys: Sequence[ClusterKey],
    identity: Identity,
    settings: Settings,
    access_log: AccessLog | None,
) -> Machine:
    """Create the network, storage and encoder for a node. Raises `InvalidValue` for an unusable file or cloud URL."""
    stats = Stats()
    network = _network(keys, identity.id, stats)
    conversions = await asyncio.to_thread(_conversions, config)
    cloud = await _cloud(config, settings, identity, network)
    disk = await asyncio.to_thread(_disk, config, identity, settings.memory_bytes)
    no_disk = None
    if isinstance(disk, str):
        disk, no_disk = None, disk
    elif disk is not None:
        disk.start()
    host = settings.peer_listen[0]
    return Machine(
        network=network,
        own_addresses=partial(own_addresses, host),
        discovery=None if config.no_mdns else MdnsDiscovery(host, random.Random()),
        encoder=_encoder(config),
        address_book=AddressBook(_kept(identity, "peers.json") if config.role == "edge" else None),
        seed=identity.boot,
        stats=stats,
        access_log=access_log,
        cloud=cloud,
        conversions=conversions,
        shared=_shared(config, settings.memory_bytes),
        pressure=MemoryReadings().read,
        disk=disk,
        no_disk=no_disk,
        has_route=has_route,
        remembered=RememberedVersions(_kept(identity, "versions.json")),
        write_log=_write_log(identity),
    )


def _write_log(identity: Identity) -> WriteLog | None:
    if identity.data_dir is None:
        return None
    legacy = read_removals_file(identity.data_dir / "removals.msgpack")
    return WriteLog(partial(RealDirectory, identity.data_dir / WRITES_DIRECTORY), RealThreads(1), legacy)


def _shared(config: Config, memory_bytes: int) -> SharedMemory | None:
    """Create the memory shared with local clients, or return None if it is disabled or unavailable."""
    if config.no_shared_memory or config.access_log is not None:  # Shared-memory hits would bypass the access log.
        return None
    try:
        return SharedMemory(memory_bytes)
    except OSError as error:
        _log.info("shared memory is unavailable to clients: %s", error.strerror or error)
        return None


def _disk(config: Config, identity: Identity, memory_bytes: int) -> DiskStore | str | None:
    """Create the disk tier. Return None if it is disabled, or a string that explains why it is unavailable."""
    if config.disk_bytes == 0:
        return None
    if identity.data_dir is None:
        return "no data directory can be written"
    path = identity.data_dir / DISK_DIRECTORY
    capacity_bytes = config.disk_bytes
    if capacity_bytes is None:
        capacity_bytes = default_disk_bytes(identity.data_dir, held_bytes(path), is_cloud=config.role == "cloud")
        if capacity_bytes == 0:
            reason = f"no disk tier: the default size for {identity.data_dir} is under {DISK_BYTES_MIN} bytes"
            _log.warning("degraded: %s; memory only", reason)
            return reason
    return DiskStore(
        lambda: RealDirectory(path),
        capacity_bytes,
        lambda: POLICIES[DISK_POLICY](capacity_bytes),
        threads=RealThreads(READS_MAX),
        entries_max=max(ENTRIES_MIN, memory_bytes // INDEX_SHARE // ENTRY_MEMORY_BYTES),
    )


def _conversions(config: Config) -> list[Conversion]:
    """Load the `--convert` files. Raises `InvalidValue` for an invalid file."""
    if not config.conversions:
        return []
    from ..protocol.conversion import load  # imports safetensors

    return [load(path) for path in config.conversions]


def _network(keys: Sequence[ClusterKey], node: str, stats: Stats) -> Network:
    """Create a TLS network if there are cluster keys, otherwise a plain TCP network."""
    if not keys:
        return TcpNetwork()
    from ..common.network.certificates import contexts  # Lazy, because cryptography takes 16 MB.
    from ..common.network.tls import TlsNetwork

    return TlsNetwork(contexts(keys, node), [key.datagrams for key in keys], stats)


async def _cloud(config: Config, settings: Settings, identity: Identity, network: Network) -> Cloud | None:
    """Create the cloud tier, or return None if none is configured."""
    if config.cloud is None:
        return None
    from .store.cloud.cloud import CloudTier
    from .store.cloud.queue import WriteQueue, puts_bytes_max

    now = asyncio.get_running_loop().time
    remote = _cloud_node(config, settings, identity, network)
    if remote is None:
        from .store.cloud.objects import ObjectsRemote
        from .store.cloud.remembered import open_cloud

        remote = ObjectsRemote(await asyncio.to_thread(open_cloud, config.cloud, _kept(identity, "cloud.txt")), now)
    return CloudTier(
        remote,
        now=now,
        rng=random.Random(f"{identity.boot}:cloud"),
        queue=WriteQueue(puts_bytes_max(settings.memory_bytes)),
    )


def _cloud_node(config: Config, settings: Settings, identity: Identity, network: Network) -> Remote | None:
    """Create the client for a cloud node, or return None unless the cloud URL starts with edgecache://."""
    address = cloud_node_address(config.cloud or "")
    if address is None:
        return None
    from ..common.network.partials import Partials
    from ..protocol.messages import PAYLOAD_2, PROTOCOL_VERSION, ZSTD, Hello
    from .store.cloud.cloud_node import NodeRemote, cloud_cluster

    # No ports, since the other side never calls back.
    hello = Hello(
        PROTOCOL_VERSION, cloud_cluster(config.cluster), identity.id, identity.boot, settings.name,
        peer_host="", peer_port=0, http_host="", http_port=0, capacity_bytes=0, abilities=ZSTD | PAYLOAD_2,
    )  # fmt: skip
    return NodeRemote(network, address, hello, Partials.beside(settings.memory_bytes))


def _encoder(config: Config) -> EncoderWorker | None:
    """Create the configured or default encoder worker. Return None if it is disabled or lacks dependencies."""
    if config.no_encoder:
        return None
    if config.encoder is not None:
        return EncoderWorker(config.encoder)
    missing = [package for package in ("torch", "PIL", "safetensors") if importlib.util.find_spec(package) is None]
    if missing:
        _log.warning(
            "no encoder: %s is not installed (pip install 'edgecache[encoder]' "
            "--extra-index-url https://download.pytorch.org/whl/cpu, which has torch without CUDA)", missing[0],
        )  # fmt: skip
        return None
    return EncoderWorker(TINY)


def _kept(identity: Identity, name: str) -> Path | None:
    """Return the path of `name` in the data directory, or None if the node has no data directory."""
    return identity.data_dir / name if identity.data_dir is not None else None

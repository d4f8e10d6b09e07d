"""A node's injected dependencies: real sockets, files and encoder in production, and models in simulations."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING

from ..common.discovery.address_book import AddressBook
from ..common.discovery.interfaces import LocalAddresses
from ..common.stats import Stats
from ..protocol import payload as payloads
from .indexed_files.lost_files import LossFile
from .ordering.age_limit import uptime_s
from .tiers.cloud.backlog import BacklogFiles
from .validity.versions.version_store import VersionStore

if TYPE_CHECKING:
    from ..common.discovery.candidates import Discovery
    from ..common.network.base import Address, Network
    from ..protocol.conversion import Conversion
    from ..protocol.payload import Payload
    from .encoders.interface import LocalEncoder, SecondaryEncoder
    from .lookup.access_log import AccessLog
    from .ordering.write_log import WriteLog
    from .search.label_files import LabelFiles
    from .tiers.cloud.cloud_tier import CloudTier
    from .tiers.memory.memory_store import MemoryStore
    from .tiers.memory.pressure import MemoryReading
    from .tiers.memory.shared import SharedMemory
    from .tiers.tier import DiskTier
    from .writes.cloud_expiry import SweptStore


def _hour_of_the_day() -> int:
    return _hour_at(int(time.time()))


@lru_cache(1)  # Each put reads the hour, and `localtime` may check the time zone's file.
def _hour_at(time_s: int) -> int:
    return time.localtime(time_s).tm_hour


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """The environment that a node runs in. Monotonic time comes from the running event loop."""

    network: Network
    seed: str
    """The seed for all of the node's random choices."""
    discovery: Discovery | None = None
    own_addresses: Callable[[], LocalAddresses] = LocalAddresses
    """Returns the device's current addresses. Not needed if the node listens on a single address."""
    encoder: LocalEncoder | None = None
    """The default encoder."""
    secondary_encoders: Sequence[SecondaryEncoder] = ()
    """The encoders that serve only requests that name them, in order of preference."""
    stats: Stats = field(default_factory=Stats)
    """The node's counters, which `network` may share."""
    access_log: AccessLog | None = None
    """Records which images clients request."""
    is_monitored: bool = False
    """Whether to measure latency and time saved. Simulations take their own measurements."""
    hour: Callable[[], int] = _hour_of_the_day
    """Returns the hour of the day, for prefetching by daily patterns."""
    wall: Callable[[], float] = time.time
    """The wall clock, which may be wrong."""
    uptime: Callable[[], float] = uptime_s

    has_route: Callable[[Address], bool] = lambda address: True
    """Returns whether the machine has a route to an address."""

    memory: MemoryStore | None = None
    """Overrides the default memory tier. Simulations supply one that stores no payload bodies."""
    shared: SharedMemory | None = None
    """Backs the default memory tier, so that local clients can read features directly."""
    pressure: Callable[[], MemoryReading] | None = None
    """Reports the device's available memory. Without it, the memory tier never shrinks."""
    disk: DiskTier | None = None
    disk_error: str | None = None
    """The reason why `disk` is None even though a disk tier was requested."""
    cloud: CloudTier | None = None
    backlog_files: BacklogFiles = field(default_factory=lambda: BacklogFiles(None))
    """Saves the keys that are waiting for `cloud`."""
    swept_store: SweptStore | None = None
    """The object store behind `cloud`, if there is an age limit to apply to it."""

    conversions: Sequence[Conversion] = ()
    """Maps from features of older encoders to those of newer ones."""
    pack: Callable[..., Payload] = payloads.encode
    """Quantizes the encoder's output. Simulations supply a function with a precomputed result."""

    address_book: AddressBook = field(default_factory=lambda: AddressBook(None))
    """Peer addresses from the previous run. The next four fields hold the remaining persistent state."""
    version_store: VersionStore = field(default_factory=lambda: VersionStore(None))
    write_log: WriteLog | None = None
    loss_file: LossFile = field(default_factory=lambda: LossFile(None))
    label_files: LabelFiles | None = None

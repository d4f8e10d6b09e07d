"""The parts under a node: a real process gives it sockets, files and an encoder, a simulation gives models of them."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ..common.discovery.address_book import AddressBook
from ..common.discovery.interfaces import OwnAddresses
from ..common.stats import Stats
from ..protocol import payload as payloads
from .validity.remembered_versions import RememberedVersions
from .validity.retention import uptime_s

if TYPE_CHECKING:
    from ..common.discovery.sightings import Discovery
    from ..common.network.base import Address, Network
    from ..protocol.conversion import Conversion
    from ..protocol.payload import Payload
    from .access_log import AccessLog
    from .settings import LocalEncoder
    from .store.memory.memory import MemoryStore
    from .store.memory.pressure import Reading
    from .store.memory.shared import SharedMemory
    from .store.tier import Cloud, DiskTier
    from .validity.write_log import WriteLog


def _hour_of_the_day() -> int:
    return time.localtime().tm_hour


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """The parts that differ from one kind of machine to another. The clock is the running loop's."""

    network: Network
    seed: str
    """The seed of all random choices of the node."""
    discovery: Discovery | None = None
    own_addresses: Callable[[], OwnAddresses] = OwnAddresses
    """Reads the device's present addresses; a node that listens on one address needs none."""
    encoder: LocalEncoder | None = None
    stats: Stats = field(default_factory=Stats)
    """Where the node counts; `network` may count there too."""
    access_log: AccessLog | None = None
    """Hears which images programs ask for."""
    hour: Callable[[], int] = _hour_of_the_day
    """The hour of the day, for forecasts by daily habits."""
    wall: Callable[[], float] = time.time
    """The wall clock, which may be wrong."""
    uptime: Callable[[], float] = uptime_s

    has_route: Callable[[Address], bool] = lambda address: True
    """Whether the machine's network leads to an address."""

    memory: MemoryStore | None = None
    """A memory tier instead of the usual one; a simulation gives one that holds no bodies."""
    shared: SharedMemory | None = None
    """Where the usual memory tier keeps features, so that programs on the device can read them."""
    pressure: Callable[[], Reading] | None = None
    """Reads how much memory the device has left; without it, the memory tier never shrinks."""
    disk: DiskTier | None = None
    no_disk: str | None = None
    """Why there is no `disk`, if the user wanted one."""
    cloud: Cloud | None = None

    conversions: Sequence[Conversion] = ()
    """Maps from features of older encoders to those of newer ones."""
    pack: Callable[..., Payload] = payloads.encode
    """Quantises the encoder's features; a simulation gives one that knows the result."""

    address_book: AddressBook = field(default_factory=lambda: AddressBook(None))
    """The peers' addresses from the node's last run; the next two fields hold what else it remembered."""
    remembered: RememberedVersions = field(default_factory=lambda: RememberedVersions(None))
    write_log: WriteLog | None = None

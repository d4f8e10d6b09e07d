"""The interface of a tier below memory: the disk, the cloud, or a test's own."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity
    from ...protocol.payload import Label
    from .cloud.queue import Write

Bytes = bytes | bytearray | memoryview


class Tier(Protocol):
    """Payloads by key, on a medium slower than memory.

    `put` and `remove` return at once and count at once for `get`, `in` and iteration; the bytes follow in batches. A
    tier keeps its own bounds, evicts by itself, and goes on with a full, slow or broken medium: it then holds less. Its
    bytes may be damaged; `tiers.Tiers` checks them and removes bad ones.
    """

    @property
    def used_bytes(self) -> int:
        """Bytes of its entries, as far as known here; never more than `capacity_bytes`."""

    @property
    def capacity_bytes(self) -> int:
        """Bytes that it may use; 0 if unbounded."""

    @property
    def queued_bytes(self) -> int:
        """Bytes from `put` that are not written yet and so kept in memory."""

    def __len__(self) -> int:
        """The number of entries known here."""

    def __contains__(self, key: object) -> bool:
        """Whether it is known to hold `key`, without I/O. Always False for the cloud."""

    def __iter__(self) -> Iterator[bytes]:
        """A snapshot of the keys known here."""

    def keys_of_image(self, digest: bytes) -> list[bytes]:
        """The known keys of the image `digest`, of all encoders."""

    async def get(self, key: bytes) -> Bytes | None:
        """The bytes of `key`, None if it has none. CorruptPayload if they are damaged; OSError if it cannot say."""

    def put(self, key: bytes, data: memoryview) -> bool:
        """Store `data` under `key`, in place of what was there; False if the tier cannot or does not want to.

        `data` must not change as long as the tier holds the view.
        """

    def remove(self, key: bytes) -> bool:
        """Forget `key`, now or as soon as possible; False if it was not known to be there."""

    def remove_image(self, digest: bytes) -> int:
        """Forget every key of an image, known here or not; the number of known ones."""

    async def flush(self) -> bool:
        """Wait until all writes are as durable as the medium allows; False if that fails now."""

    async def close(self) -> None:
        """Write what waits, and close. Harmless when repeated."""


class Cloud(Tier, Protocol):
    """A tier that devices share: a put or removal by one node counts for all."""

    denials: int
    """The number of changes that failed for a reason that an immediate retry would not fix."""
    on_written: Callable[[Write], None]
    """Called with each queued change once it is complete."""
    on_withdrawn: Callable[[bytes], None]
    """Called with the name passed to `withdraw`."""

    @property
    def is_available(self) -> bool:
        """Whether its circuit breaker would let a request through."""

    def is_queued(self, name: bytes) -> bool:
        """Return whether a change to a key or an image is waiting or in flight."""

    def mark_missing(self, key: bytes) -> None:
        """Treat `key` as absent for a while, because its object may not be served."""

    async def get(self, key: bytes, *, is_fresh: bool = False) -> Bytes | None:
        """Like `Tier.get`. `is_fresh` bypasses the negative cache."""

    async def remove_shadowed(self, key: bytes, current: memoryview) -> None:
        """Delete any other object of `key`, given the `current` one. An interrupted put can leave two."""

    async def purge(self, encoder: bytes, is_obsolete: Callable[[Label], bool]) -> None:
        """Delete an encoder's objects whose labels match. Raises OSError."""

    def use_names_of(self, known: Callable[[], Iterable[EncoderIdentity]]) -> None:
        """Use the encoders that `known` returns if the cloud does not permit this node to list its own."""

    @property
    def is_degraded(self) -> bool:
        """Whether its latest answers are missing."""

    def pays(self, key: bytes, instead_s: float | None) -> bool:
        """Whether to ask for `key`. `instead_s`: the time to encode the image instead; None without an image."""

    def lacks(self, key: bytes) -> bool:
        """Whether it is known to lack `key`: it answered so recently, or this node is about to remove it."""

    @property
    def miss_s(self) -> float:
        """The expected time until it answers that it lacks a key."""

    async def has(self, key: bytes) -> bool:
        """Whether it has `key`; OSError if it cannot say now."""

    async def encoders(self, *, is_fresh: bool = False) -> list[EncoderIdentity]:
        """The encoders of its features, as far as it can list them; the list may be a moment old. OSError."""

    async def has_encoder(self, encoder: bytes) -> bool:
        """Whether it has features of an encoder, by the digest of its identity; OSError."""

    def withdraw(self, name: bytes) -> None:
        """Cancel waiting writes of `name`, a key or an image: another node removes what is in the cloud."""

    async def remove_now(self, names: Sequence[bytes], timeout_s: float, stamp: int = 0) -> int:
        """Remove keys and images, waiting at most `timeout_s`; the number found by then."""

    def remove_encoder(self, encoder: bytes) -> None:
        """Remove all features of an encoder, by the digest of its identity, in the background."""

    def counters(self) -> Mapping[str, Any]:
        """Its counters, for GET /v1/stats."""


class DiskTier(Tier, Protocol):
    """A tier that outlives the process, and remembers which entries were used."""

    def count_of(self, encoder: bytes) -> int:
        """The number of entries of an encoder, by the digest of its identity."""

    def label_of(self, key: bytes) -> Label | None:
        """Return the label of an entry without any I/O, or None if there is no such entry."""

    on_drop: Callable[[bytes], None] | None
    """Called with the key of each entry that is lost, other than by `remove`."""

    @property
    def trouble(self) -> str | None:
        """What is wrong with the medium; None if it works."""

    @property
    def evictions(self) -> int:
        """Entries evicted to make room."""

    @property
    def file_bytes(self) -> int:
        """Bytes of its files, free slots included."""

    @property
    def written_bytes(self) -> int:
        """Bytes written to the medium since the start: flash bears a limited number."""

    async def ready(self) -> None:
        """Wait until the entries are loaded. Until then the tier is empty and takes nothing."""

    def touch(self, key: bytes) -> None:
        """Count a use of `key`, here or in memory. Ignored if the key is not here."""

    def by_worth(self) -> list[bytes]:
        """The keys, the most valuable first."""

    def uses(self) -> Iterator[bytes]:
        """The recently used keys, before and after the last start, the oldest use first."""

    async def flush(self, key: bytes | None = None) -> bool:
        """Wait until puts and removals are as durable as the medium allows; whether removals are, or `key` if given."""

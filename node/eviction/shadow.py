"""Shadow caches, which track only keys in order to measure how other policies would perform."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Generic, NamedTuple

from .frequency_sketch import key_digest
from .policy import NO_HINTS, EvictionHints, EvictionPolicy, Key


class ShadowCache(Generic[Key]):
    """Simulates a cache under one policy and counts its hits."""

    def __init__(self, policy: EvictionPolicy[Key], capacity: int) -> None:
        self.hits = 0.0  # The owner decays this count.
        self._policy = policy
        self._capacity = capacity
        self._sizes: dict[Key, int] = {}
        self._size = 0

    def __len__(self) -> int:
        return len(self._sizes)

    def __contains__(self, key: object) -> bool:
        return key in self._sizes

    def __iter__(self) -> Iterator[Key]:
        return iter(self._sizes)

    def access(self, key: Key, size: int, hints: EvictionHints = NO_HINTS) -> list[Key]:
        """Simulate a request, admitting `key` on a miss unless it exceeds the capacity. Returns the evicted keys."""
        if key in self._sizes:
            self.hits += 1
            self._policy.hit(key)
            return []
        victims = []
        if size <= self._capacity:
            while self._size + size > self._capacity:
                victims.append(self.evict())
            self._policy.admit(key, size, hints)
            self._sizes[key] = size
            self._size += size
        return victims

    def evict(self) -> Key:
        """Evict and return the policy's next victim."""
        key = self._policy.evict()
        self._size -= self._sizes.pop(key)
        return key

    def remove(self, key: Key) -> None:
        """Remove `key` if it is present."""
        if key in self._sizes:
            self._policy.remove(key)
            self._size -= self._sizes.pop(key)

    def resize(self, capacity: int) -> None:
        """Set the capacity and evict entries until the rest fit."""
        self._capacity = capacity
        self._policy.resize(capacity)
        while self._size > capacity:
            self.evict()

    def check(self) -> None:
        """Assert that the contents match the policy and fit within the capacity."""
        assert self._size == sum(self._sizes.values()) <= self._capacity
        assert len(self._policy) == len(self._sizes)
        self._policy.check()


class SampledEntry(NamedTuple):
    """An entry of the real store that is in the sample."""

    size: int
    hints: EvictionHints
    low_byte: int
    """The lowest byte of the key's digest."""


class ShadowGroup(Generic[Key]):
    """Compares policies by running their shadow caches on the same sample of keys.

    A key is sampled if its digest ends in enough zero bits, and the shadow capacity is scaled to match. Such spatial
    sampling preserves scaled reuse distances (C. Waldspurger et al., "Efficient MRC construction with SHARDS", FAST
    2015). The rate starts at 1 and halves whenever the real store holds more than twice `entries` sampled keys, which
    bounds the shadows. It never increases, so a store that shrinks a hundredfold has tiny shadows until it grows back.

    The shadows start empty at the first eviction, and sampled entries join on their next access. Prefilling them in
    recency order without the rest of their history misled the forecast: the hit ratio on cp-w92 at 10% fell from 0.2697
    to 0.2428.
    """

    def __init__(self, capacity: int, factories: Sequence[Callable[[int], EvictionPolicy[Key]]], entries: int) -> None:
        """Prepare one shadow cache per factory for a real store of `capacity`.

        Each factory receives the scaled capacity and returns a policy. At most twice `entries` resident keys are
        sampled.
        """
        self.shadows: tuple[ShadowCache[Key], ...] = ()
        self.accesses = 0.0
        """The number of sampled accesses, decayed at the same rate as the hits."""
        self.sampled: dict[Key, SampledEntry] = {}
        """The sampled entries in the real store."""
        self._capacity = capacity
        self._factories = factories
        self._entries = entries
        self._shift = 0  # The number of trailing zero bits in a sampled digest.

    @property
    def hits(self) -> list[float]:
        """The decayed hit count of each shadow cache, in factory order. The list is empty before `start`."""
        return [shadow.hits for shadow in self.shadows]

    def admit(self, key: Key, size: int, hints: EvictionHints) -> None:
        """Track and replay a newly admitted key if it belongs to the sample. This may halve the sampling rate."""
        if not (digest := key_digest(key)) & (1 << self._shift) - 1:
            self.sampled[key] = SampledEntry(size, hints, digest & 0xFF)
            self.access((key,))
            if len(self.sampled) > 2 * self._entries:
                self._halve_sample()

    def access(self, keys: Sequence[Key]) -> None:
        """Replay accesses to `keys`, which must be in `sampled`, on every shadow cache. Does nothing before `start`."""
        if self.shadows:
            self.accesses += len(keys)
            for key in keys:
                size, hints, _ = self.sampled[key]
                for shadow in self.shadows:
                    shadow.access(key, size, hints)

    def start(self) -> None:
        """Create the empty shadow caches unless they already exist."""
        if not self.shadows:
            capacity = max(1, self._capacity >> self._shift)
            self.shadows = tuple(ShadowCache(make(capacity), capacity) for make in self._factories)

    def record_eviction(self, key: Key) -> None:
        """Record that the real store evicted `key`. The shadow caches make their own eviction decisions."""
        self.sampled.pop(key, None)

    def remove(self, key: Key) -> None:
        """Remove `key` from the sample and from every shadow cache."""
        self.sampled.pop(key, None)
        for shadow in self.shadows:
            shadow.remove(key)

    def decay(self, factor: float) -> None:
        """Multiply the hit and access counts by `factor`."""
        self.accesses *= factor
        for shadow in self.shadows:
            shadow.hits *= factor

    def resize(self, capacity: int) -> None:
        """Scale the shadow caches to the real store's new capacity."""
        self._capacity = capacity
        for shadow in self.shadows:
            shadow.resize(max(1, capacity >> self._shift))

    def check(self) -> None:
        """Assert that the shadows are small, and hold only sampled keys."""
        assert len(self.sampled) <= 2 * self._entries
        assert not self._out_of_sample(self.sampled)
        for shadow in self.shadows:
            shadow.check()
            assert not self._out_of_sample(shadow)

    def _halve_sample(self) -> None:
        """Halve the sampling rate and shadow capacity, dropping keys that are no longer sampled."""
        self._shift += 1
        for key in self._out_of_sample(self.sampled):
            del self.sampled[key]
        for shadow in self.shadows:
            for key in self._out_of_sample(shadow):
                shadow.remove(key)
            shadow.resize(max(1, self._capacity >> self._shift))
        self.decay(0.5)  # The shadows now see half as many accesses.

    def _out_of_sample(self, keys: Iterable[Key]) -> list[Key]:
        """Return the keys that are not sampled at the current rate."""
        return [key for key in keys if key_digest(key) & (1 << self._shift) - 1]

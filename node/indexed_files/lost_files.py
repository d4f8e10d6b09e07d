"""The list of lost files that every member keeps, and the file that carries it across a restart.

A library can overflow by millions of files. The list then keeps only the keys whose hash is below a threshold, and
estimates the count from that sample (the k minimum values sketch of Bar-Yossef et al., RANDOM 2002). All members sample
the same keys, so their lists merge without counting a file twice.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace
from xxhash import xxh3_64_intdigest

from ...common.files import SmallFileWriter, load_small_file
from ...protocol.keys import DIGEST_BYTES
from ...protocol.messages import Loss, SampledShare

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

LOSSES_MAX = 4096  # The estimate beyond this has a standard error of 2%.
SAMPLED_LOSSES = LOSSES_MAX * 3 // 4  # The size to which a full list is cut.
FILE_BYTES_MAX = 16 * 1024 * 1024


@dataclass(slots=True)
class _Entry:
    loss: Loss
    expires_at: float
    revision: int


class LostFiles:
    """A bounded set of losses by the key of their features. This class does no I/O."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.sampled_share = 1.0
        """The list has every loss whose hash, as a fraction of all hashes, is below this."""
        self.revision = 0
        """Incremented for each locally detected loss, so that peers are sent only the new ones."""
        self.changes = 0
        self._now = now
        self._entries: dict[bytes, _Entry] = {}
        self._counts: Counter[bytes] | None = None

    def __len__(self) -> int:
        return len(self._entries)

    def counts(self) -> Counter[bytes]:
        """Return the number of lost files by encoder digest, which is an estimate if `sampled_share` is below 1."""
        if self._counts is None:
            self._counts = Counter(key[DIGEST_BYTES:] for key in self._entries)
            sampled = Counter(key[DIGEST_BYTES:] for key in self._entries if self.is_sampled(key))
            for encoder, count in sampled.items():
                self._counts[encoder] = max(self._counts[encoder], round(count / self.sampled_share))
        return self._counts

    def is_sampled(self, key: bytes) -> bool:
        return _hash_of(key) < self.sampled_share

    def remaining_s(self, key: bytes) -> float:
        """Return how much longer the loss of `key` is reported, or 0 if it is not in the list."""
        entry = self._entries.get(key)
        return 0.0 if entry is None else max(0.0, entry.expires_at - self._now())

    def losses(self, after_revision: int = -1) -> list[Loss]:
        """Return all losses, or those that this node has detected since `after_revision`."""
        entries = (entry for entry in self._entries.values() if entry.revision > after_revision)
        return [replace(entry.loss, remaining_s=int(self.remaining_s(entry.loss.key))) for entry in entries]

    def record(self, loss: Loss) -> None:
        """Add or renew a loss that this node has detected."""
        self.revision += 1
        self._add(loss, self.revision)

    def merge(self, losses: Iterable[Loss], sampled_share: float) -> None:
        """Add the losses that another member or an earlier process has listed."""
        self.sampled_share = min(self.sampled_share, sampled_share)
        for loss in losses:
            known = self._entries.get(loss.key)
            if known is None:
                self._add(loss, revision=0)
            elif (known.loss.stamp, self.remaining_s(loss.key)) < (loss.stamp, loss.remaining_s):
                self._add(loss, known.revision)
        self._record_change()

    def remove(self, keys: Iterable[bytes]) -> None:
        removed = [self._entries.pop(key) for key in keys if key in self._entries]
        if removed:
            if not any(map(self.is_sampled, self._entries)):
                self.sampled_share = 1.0
            self._record_change()

    def _add(self, loss: Loss, revision: int) -> None:
        self._entries[loss.key] = _Entry(loss, self._now() + loss.remaining_s, revision)
        if len(self._entries) > LOSSES_MAX:
            dropped = sorted(self._entries, key=_hash_of)[SAMPLED_LOSSES:]
            self.sampled_share = min(self.sampled_share, _hash_of(dropped[0]))
            for key in dropped:
                del self._entries[key]
        self._record_change()

    def _record_change(self) -> None:
        self.changes += 1
        self._counts = None


def _hash_of(key: bytes) -> float:
    return xxh3_64_intdigest(key) / 2**64


class SavedLosses(msgspec.Struct, frozen=True):
    losses: list[Loss] = []
    sampled_share: SampledShare = 1.0
    suspects: list[Loss] = []
    """The files that may be lost, about which some member has yet to respond."""


class LossFile:
    """Holds the last `saved` losses. Without a `path`, they last only as long as this object."""

    def __init__(self, path: Path | None) -> None:
        """Load the file. This call blocks."""
        self.saved = SavedLosses()
        self._path = path
        self._writer = SmallFileWriter("lost files")
        if path is not None:
            decode = msgspec.msgpack.Decoder(SavedLosses).decode
            self.saved = load_small_file(path, FILE_BYTES_MAX, decode) or self.saved

    async def save(self, losses: SavedLosses) -> bool:
        """Replace the saved losses, and return whether that succeeded."""
        async with self._writer.lock:
            if self._path is not None and losses != self.saved:
                content = msgspec.msgpack.encode(losses)
                if not (self._writer.is_ready and await self._writer.replace(self._path, content)):
                    return False
            self.saved = losses
            return True

"""Isolates and temporarily rejects images that crash the worker.

A decoder crash or an out-of-memory kill fails the whole batch, so each of its images is retried alone. A worker can
also die for unrelated reasons, such as memory pressure from another process. One crash is therefore not conclusive, and
no rejection is permanent.

- An image that was in flight during a crash becomes a suspect and is encoded alone.
- After a second crash, while running alone, it is rejected for 10 minutes and then gets one more attempt. The period
  doubles each time, up to a day.
- A suspect that is encoded without a crash is cleared.
- If three images are rejected with no success in between, the encoder is considered faulty. No image is blamed until a
  batch succeeds.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

DEATHS_MAX = 2
REFUSED_FIRST_S = 600.0
REFUSED_MAX_S = 86_400.0
REMEMBERED_MAX = 1024  # Each takes 200 bytes. The one with the oldest crash is evicted first.
IN_A_ROW_MAX = 3


@dataclass(slots=True)
class _Suspect:
    nbytes: int
    deaths: int = 0
    refusals: int = 0
    refused_until: float = 0.0


class Suspects:
    """Tracks, by digest, the images that were in flight when the worker crashed."""

    def __init__(self) -> None:
        self._known: OrderedDict[bytes, _Suspect] = OrderedDict()
        self._in_a_row: set[bytes] = set()

    def __len__(self) -> int:
        return len(self._known)

    def __contains__(self, digest: bytes) -> bool:
        """Return whether the image is a suspect and must be encoded alone."""
        return digest in self._known

    def has_size(self, nbytes: int) -> bool:
        """Return whether any suspect has this file size. If none does, the caller can skip hashing its image."""
        return any(suspect.nbytes == nbytes for suspect in self._known.values())

    def refused_s(self, now: float, digest: bytes) -> float:
        """Return the seconds until the image is accepted again, or 0 if it may be encoded now."""
        suspect = self._known.get(digest)
        return max(0.0, suspect.refused_until - now) if suspect is not None else 0.0

    @property
    def is_encoder_at_fault(self) -> bool:
        """Whether so many different images have crashed the worker in a row that the encoder must be the cause."""
        return len(self._in_a_row) >= IN_A_ROW_MAX

    def died(self, now: float, pictures: Mapping[bytes, int], *, is_proof: bool = False) -> None:
        """Record a crash during a batch. `images` maps each image's digest to its file size.

        If `is_conclusive` is set and the batch had only one image, that image is rejected without a retry.
        """
        if self.is_encoder_at_fault:
            return
        for digest, nbytes in pictures.items():
            suspect = self._known.setdefault(digest, _Suspect(nbytes))
            self._known.move_to_end(digest)
            suspect.deaths += 1
            if len(pictures) == 1 and (is_proof or suspect.deaths >= DEATHS_MAX):
                suspect.refused_until = now + min(REFUSED_MAX_S, REFUSED_FIRST_S * 2.0**suspect.refusals)
                suspect.refusals = min(suspect.refusals + 1, 10)
                suspect.deaths = DEATHS_MAX - 1  # Allow one attempt after the rejection expires.
                self._in_a_row.add(digest)
        if self.is_encoder_at_fault:
            for digest in self._in_a_row:
                self._known.pop(digest, None)
        while len(self._known) > REMEMBERED_MAX:
            self._known.popitem(last=False)

    def lived(self, digests: Iterable[bytes]) -> None:
        """Record a batch that completed without a crash, and clear the suspects in `digests`."""
        self._in_a_row.clear()
        for digest in digests:
            self._known.pop(digest, None)

"""Decides when an earlier frame's features stand for a new frame's, and learns from each true encode. Pure.

A vision transformer's features jump. Where nothing has happened they are the same to the third decimal, and when a car
comes in, every token of the road changes at once. So nothing is added to old features or moved along with the picture:
a frame gets those of an earlier one as they are, or it is encoded.

How far apart two pictures may be (`likeness.py`) belongs to an encoder, a promise and a scene, so it is learnt: each
frame that was truly encoded is compared with the last few that were, which says at which distances the promise would
have been kept. A few frames that could have been reused are encoded all the same: without such checks nobody would
notice that the promise is broken.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import numpy as np
from numpy.typing import NDArray

from ...protocol.errors import InvalidValue
from .likeness import Gallery, Thumbnail

PROMISE = 0.99
KEY_FRAMES = 32
_KEYS_BYTES_MAX = 64 << 20  # of their features: of 4,096 × 4,096 numbers just one is kept
# The first frame that could be reused is encoded to see what that would have done, since to some encoders no two
# pictures are the same (plain DINOv2: .95 between frames in which nothing happens). The next such checks come after 4
# and 16 frames, and then after 32 each. What breaks the promise begins that anew.
_CHECKS_GROW, CHECK_EVERY = 4, 32
_EVIDENCE_MAX = 25  # encoded frames
_MARGIN = 0.8  # to the least distance at which the promise would have been broken
# Of what the promise allows, a pair that counts as kept takes this much at most. Without that slack the noise of a dark
# scene, which takes some frames just over the edge, passed 3 checks and broke a tenth of the frames.
_SLACK = 0.5
_ROUNDING = 1e-6
_TOKENS_MAX = 1024  # of larger features every second, third … token is compared

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class Look(Generic[_T]):
    """What the rule says of one frame: whose features it may have, or that it is to be encoded."""

    thumbnail: Thumbnail
    reused: _T | None
    """What was learnt with the key frame that stands for this one; None: encode it, and `learn`."""
    distance: float
    """To the nearest key frame; infinite without one."""
    is_check: bool = False
    """Whether it is encoded only to see if the promise would have been kept."""


@dataclass(frozen=True, slots=True)
class Choice:
    """What the limit says of one frame."""

    nearest: int | None
    """The key frame that stands for it; None: encode it."""
    distance: float
    """To the nearest key frame; infinite without one."""
    is_check: bool = False
    """Whether it is encoded only to see if the promise would have been kept."""


@dataclass(frozen=True, slots=True)
class ReuseStats:
    """What a stream has done, and the evidence for its promise."""

    frames: int
    reused: int
    checks: int
    """Frames that could have been reused, and were encoded to see what that would have done."""
    broken: int
    """How many of those checks found features further away than promised."""
    limit: float
    """The distance up to which frames are reused at the moment; 1 is the most."""

    @property
    def broken_share_max(self) -> float:
        """At most this share of the reused frames breaks the promise, with 95 % confidence (Wilson's upper bound)."""
        if self.checks == 0:
            return 1.0
        z2, share = 1.645**2, self.broken / self.checks
        spread = (z2 * (share * (1 - share) / self.checks + z2 / (4 * self.checks**2))) ** 0.5
        return min(1.0, (share + z2 / (2 * self.checks) + spread) / (1 + z2 / self.checks))


@dataclass(frozen=True, slots=True)
class _KeyFrame(Generic[_T]):
    thumbnail: Thumbnail
    tokens: NDArray[np.float32]
    """As they were given: no copy, since this is most of a stream's memory."""
    scales: NDArray[np.float32]
    """One over the length of each token."""
    answer: _T


class Limit:
    """How far a frame may be from the key frame that stands for it, learnt from frames that were truly encoded.

    It is told distances and cosines alone, so that recorded ones tell what a camera would save.
    """

    def __init__(self, promise: float = PROMISE) -> None:
        """`promise` is the cosine that reused features keep to what the encoder would have made; at 1 none are."""
        if not 0 < promise <= 1:
            raise InvalidValue(f"promise {promise}: expected a cosine above 0, at most 1")
        self.promise = promise
        # For each encoded frame, the least distance to a key frame at which the promise would have been broken.
        self._evidence: deque[float] = deque(maxlen=_EVIDENCE_MAX)
        # Near a picture, features move with the square of its distance; the limit of 1 was found for .99.
        self._most = min(1.0, ((1 - promise) / 0.01) ** 0.5) if promise < 1 else -1.0
        self._limit = self._most
        self._since_check, self._check_after = 0, 1
        self._has_adopted = False
        self._frames = self._reused = self._checks = self._broken = 0

    @property
    def stats(self) -> ReuseStats:
        """What there has been so far."""
        return ReuseStats(self._frames, self._reused, self._checks, self._broken, max(self._limit, 0.0))

    @property
    def distance(self) -> float:
        """The greatest distance at which frames are reused now; negative if none ever are."""
        return self._limit

    @property
    def reach(self) -> float:
        """Key frames at a greater distance teach it nothing."""
        return self._most / _MARGIN

    def choose(self, distances: NDArray[np.floating[Any]]) -> Choice:
        """Say what is to be done with the next frame, which is so far from each key frame."""
        self._frames += 1
        if not len(distances):
            return Choice(None, float("inf"))
        nearest = int(distances.argmin())
        distance = float(distances[nearest])
        if distance > self._limit:
            return Choice(None, distance)
        if self._since_check + 1 >= self._check_after:
            return Choice(None, distance, is_check=True)
        self._since_check += 1
        self._reused += 1
        return Choice(nearest, distance)

    def choose_again(self, distances: NDArray[np.floating[Any]]) -> Choice:
        """As `choose`, for the same frame, now that there is a key frame of another device.

        The first time a check comes at once: only the other device says which features belong to that picture.
        """
        if not self._has_adopted:
            self._has_adopted, self._check_after = True, 1
        self._frames -= 1
        return self.choose(distances)

    def learn(
        self, distances: NDArray[np.floating[Any]], cosines: NDArray[np.floating[Any]], *, is_check: bool
    ) -> None:
        """Take in how far an encoded frame was from each key frame, and the cosines of their features."""
        are_kept = 1 - cosines <= _SLACK * (1 - self.promise) + _ROUNDING
        self._evidence.append(min(distances[~are_kept], default=float("inf")))
        if is_check and len(distances):
            nearest = int(distances.argmin())
            self._check(bool(are_kept[nearest]), is_broken=cosines[nearest] < self.promise - _ROUNDING)
        self._limit = min(self._most, _MARGIN * float(min(self._evidence)))

    def forget(self) -> None:
        """Drop what was learnt."""
        self._evidence.clear()
        self._limit = self._most
        self._check_after = 1
        self._has_adopted = False

    def _check(self, is_kept: bool, *, is_broken: bool) -> None:
        self._checks += 1
        self._broken += bool(is_broken)
        self._since_check = 0
        self._check_after = min(CHECK_EVERY, _CHECKS_GROW * self._check_after) if is_kept else 1


class Reuse(Generic[_T]):
    """The rule for one stream: `look` at each frame, and `learn` from each that was encoded."""

    def __init__(self, promise: float = PROMISE) -> None:
        """`promise` is as in `Limit`."""
        self.promise = promise
        self._limit = Limit(promise)
        self._keys: deque[_KeyFrame[_T]] = deque(maxlen=KEY_FRAMES)
        # Until there is another key: those of each kind, and the last comparison, which `learn` needs again.
        self._galleries: dict[Hashable, tuple[list[_KeyFrame[_T]], Gallery]] = {}
        self._last: tuple[Thumbnail, NDArray[np.float64]] | None = None

    @property
    def stats(self) -> ReuseStats:
        """What there has been so far."""
        return self._limit.stats

    @property
    def limit(self) -> float:
        """See `Limit.distance`."""
        return self._limit.distance

    def look(self, thumbnail: Thumbnail) -> Look[_T]:
        """Say what is to be done with the next frame."""
        return self._look(thumbnail, self._limit.choose)

    def adopt(self, look: Look[_T], thumbnail: Thumbnail, features: NDArray[np.float32], answer: _T) -> Look[_T]:
        """Take over a key frame of another device; returns what is to be done now with the frame of `look`."""
        self._keep(_key_frame(thumbnail, features, answer), features.nbytes)
        return self._look(look.thumbnail, self._limit.choose_again)

    def learn(self, look: Look[_T], features: NDArray[np.float32], answer: _T) -> None:
        """Take in a frame's own `features` (tokens, dim). `answer` is what later frames are given."""
        new = _key_frame(look.thumbnail, features, answer)
        keys, distances = self._compared(look.thumbnail)
        near = [
            place
            for place, distance in enumerate(distances)
            if distance <= self._limit.reach and keys[place].tokens.shape == new.tokens.shape
        ]
        cosines = np.array([_cosine(keys[place], new) for place in near])
        self._limit.learn(distances[near], cosines, is_check=look.is_check)
        self._keep(new, features.nbytes)

    def forget(self) -> None:
        """Drop the key frames and what was learnt from them: another encoder makes the features from now on."""
        self._keys.clear()
        self._galleries, self._last = {}, None
        self._limit.forget()

    def _look(self, thumbnail: Thumbnail, choose: Callable[[NDArray[np.float64]], Choice]) -> Look[_T]:
        keys, distances = self._compared(thumbnail)
        choice = choose(distances)
        reused = None if choice.nearest is None else keys[choice.nearest].answer
        return Look(thumbnail, reused, choice.distance, choice.is_check)

    def _keep(self, key: _KeyFrame[_T], nbytes: int) -> None:
        self._keys.append(key)
        while len(self._keys) * nbytes > _KEYS_BYTES_MAX and len(self._keys) > 1:
            self._keys.popleft()
        self._galleries, self._last = {}, None

    def _compared(self, thumbnail: Thumbnail) -> tuple[list[_KeyFrame[_T]], NDArray[np.float64]]:
        """The key frames of the same kind, and how far `thumbnail` is from each."""
        if thumbnail.kind not in self._galleries:
            keys = [key for key in self._keys if key.thumbnail.kind == thumbnail.kind]
            if not keys:
                return [], np.zeros(0)
            self._galleries[thumbnail.kind] = keys, Gallery([key.thumbnail for key in keys])
        keys, gallery = self._galleries[thumbnail.kind]
        if self._last is None or self._last[0] is not thumbnail:
            self._last = thumbnail, gallery.distances(thumbnail, self._limit.reach)
        return keys, self._last[1]


def _key_frame(thumbnail: Thumbnail, features: NDArray[np.float32], answer: _T) -> _KeyFrame[_T]:
    tokens = features[:: -(-len(features) // _TOKENS_MAX)]
    scales = 1 / np.sqrt(np.maximum(np.einsum("td,td->t", tokens, tokens), 1e-24))
    return _KeyFrame(thumbnail, tokens, scales, answer)


def _cosine(one: _KeyFrame[_T], other: _KeyFrame[_T]) -> float:
    """The mean over their tokens."""
    products = np.einsum("td,td->t", one.tokens, other.tokens)
    return float(products @ (one.scales * other.scales)) / len(products)

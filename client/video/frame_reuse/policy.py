"""Decides when a frame can reuse the features of an earlier key frame. This module does no I/O.

A vision transformer's features change abruptly: when a car appears, every token of the road changes. Features are
therefore never patched or motion-compensated. A frame either reuses them unchanged or is encoded.

The *promise* is the target cosine similarity between reused features and the frame's own. The thumbnail distance
(`distance.py`) that meets it depends on the encoder and the scene, so the threshold is learned by comparing each
encoded frame with recent key frames. A few reusable frames are encoded anyway, as spot checks that detect violations.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import numpy as np
from numpy.typing import NDArray

from ....compat.pickled_paths import pickled_as
from ....protocol.errors import InvalidValue
from ...defaults import PROMISE as PROMISE
from .distance import Thumbnail

KEY_FRAMES = 32
_KEYS_BYTES_MAX = 64 << 20  # Bounds the key frames' features. Only one array of 4,096 × 4,096 fits.
CANDIDATES = 6  # The number of key frames with which a frame is compared cell by cell.
MOTION_CANDIDATES = 1  # The number of those for which slight motion is discounted. More did not increase reuse.
# Nothing is reused before a check has passed. Further checks follow after 4 and 16 frames, then every 32. A failed
# check restarts this schedule.
_CHECK_INTERVAL_GROWTH, CHECK_INTERVAL_MAX = 4, 32
_EVIDENCE_MAX = 12  # The number of recent comparisons that determine the threshold.
_THRESHOLD_MAX = 1.0
# With `ignore_small_changes`. On four clips, 2 reused fewer frames, and 8 or 16 reused hardly any more.
_TOLERANT_THRESHOLD_MAX = 4.0
_MARGIN = 0.8  # The threshold is at most this fraction of the smallest distance that violated the promise,
_REACH = 1.5  # and at most this multiple of the largest distance that kept it.
# The loss, 1 - cosine, is modeled as gain * distance ** _EXPONENT with a log-normal gain. For the presets on seven
# clips, exponents were mostly 0.7 to 2, and the standard deviation of the log gain was 0.1 to 0.5.
_EXPONENT, _PRIOR_DEVIATION = 1.5, 0.4
_DEVIATIONS = 2.3  # A normal distribution has 1% beyond this, and most reused frames are well within the threshold.
# A scene counts as new once the losses between key frames have added up to this since the last comparison. A gesture
# stays below it, so it costs no spot check.
_DRIFT_MAX = 0.1
_ROUNDING = 1e-6
_TOKENS_MAX = 1024  # Larger features are subsampled for comparison.

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class ReuseDecision(Generic[_T]):
    """Whether a frame can reuse a key frame's features or must be encoded."""

    thumbnail: Thumbnail
    reused: _T | None
    """The value stored with the matching key frame. If None, encode the frame and call `learn`."""
    distance: float
    """The distance to the nearest key frame, or infinity if there is none."""
    is_check: bool = False
    """Whether the frame is reusable but should be encoded as a spot check."""


@dataclass(frozen=True, slots=True)
class ThresholdDecision:
    """The result of applying an `AdaptiveThreshold` to one frame."""

    nearest: int | None
    """The index of the key frame to reuse, or None if the frame must be encoded."""
    distance: float
    """The distance to the nearest key frame, or infinity if there is none."""
    is_check: bool = False
    """Whether the frame is reusable but should be encoded as a spot check."""


@pickled_as("edgecache.client.video.frame_reuse.policy")
@dataclass(frozen=True, slots=True)
class ReuseStats:
    """A stream's frame counts and the results of its spot checks."""

    frames: int
    reused: int
    checks: int
    """The number of reusable frames that were encoded anyway to verify the promise."""
    broken: int
    """The number of checks in which the cosine similarity was below the promise."""
    limit: float
    """The current distance threshold for reuse: at most 1, or 4 with `ignore_small_changes`."""
    noisy: int = 0
    """The number of encoded frames that looked unchanged, but whose features differed more than the promise allows."""

    @property
    def broken_share_max(self) -> float:
        """The 95% Wilson upper bound on the fraction of reused frames that fall below the promised similarity."""
        if self.checks == 0:
            return 1.0
        z2, share = 1.645**2, self.broken / self.checks
        spread = (z2 * (share * (1 - share) / self.checks + z2 / (4 * self.checks**2))) ** 0.5
        return min(1.0, (share + z2 / (2 * self.checks) + spread) / (1 + z2 / self.checks))


@dataclass(frozen=True, slots=True)
class _KeyFrame(Generic[_T]):
    thumbnail: Thumbnail
    tokens: NDArray[np.float32]
    """A view of the features. They account for most of a stream's memory, so they are not copied."""
    inverse_norms: NDArray[np.float32]
    """The reciprocal of each token's norm."""
    value: _T


class AdaptiveThreshold:
    """Learns from encoded frames how far a frame may be from a key frame and still reuse its features.

    It needs only distances and cosines, so a recording can be replayed to estimate a camera's savings.
    """

    def __init__(self, promise: float = PROMISE, threshold_max: float = _THRESHOLD_MAX) -> None:
        """Target a cosine similarity of `promise` between reused and true features. A value of 1 disables reuse.

        Raises `InvalidValue` unless `0 < promise <= 1`.
        """
        if not 0 < promise <= 1:
            raise InvalidValue(f"promise {promise}: expected a cosine above 0, at most 1")
        self.promise = promise
        self.cutoff = threshold_max / _MARGIN
        """More distant key frames cannot affect the threshold."""
        self._samples: deque[tuple[float, float]] = deque(maxlen=_EVIDENCE_MAX)  # (distance, loss)
        # For each compared frame, the least distance to a key frame at which the promise would have been broken.
        self._violations: deque[float] = deque(maxlen=_EVIDENCE_MAX)
        self._threshold = self._fit_threshold()
        self._drift = 0.0
        self._since_check, self._check_after = 0, 1
        self._has_adopted = False
        self._frames = self._reused = self._checks = self._broken = self._noisy = 0

    @property
    def stats(self) -> ReuseStats:
        """The counts of frames, reuses and spot checks so far."""
        return ReuseStats(
            self._frames, self._reused, self._checks, self._broken, max(self._threshold, 0.0), self._noisy
        )

    @property
    def distance(self) -> float:
        """The current distance threshold. It is negative if reuse is disabled."""
        return self._threshold

    def choose(self, distances: NDArray[np.floating[Any]]) -> ThresholdDecision:
        """Count a frame and decide, from its `distances` to the key frames, whether to reuse one or to encode."""
        self._frames += 1
        if not len(distances):
            return ThresholdDecision(None, float("inf"))
        nearest = int(distances.argmin())
        distance = float(distances[nearest])
        if distance > self._threshold:
            return ThresholdDecision(None, distance)
        is_unmeasured = distance > 0 and (self._drift > _DRIFT_MAX or not self._samples)
        if is_unmeasured or self._since_check + 1 >= self._check_after:
            return ThresholdDecision(None, distance, is_check=True)
        self._since_check += 1
        self._reused += 1
        return ThresholdDecision(nearest, distance)

    def choose_again(self, distances: NDArray[np.floating[Any]]) -> ThresholdDecision:
        """Repeat `choose` for the same frame after adopting a key frame from another device.

        The first adoption forces a spot check, because the other device's pairing of thumbnail and features is
        unverified.
        """
        if not self._has_adopted:
            self._has_adopted, self._check_after = True, 1
        self._frames -= 1
        return self.choose(distances)

    def learn(
        self, distances: NDArray[np.floating[Any]], cosines: NDArray[np.floating[Any]], *, is_check: bool
    ) -> None:
        """Update the threshold from an encoded frame's thumbnail distance and feature cosine to each key frame.

        The latest key frame comes last.
        """
        losses = np.fmin(1 - cosines, 2.0)  # NaN counts as the worst case.
        if distances.min(initial=math.inf) > self.cutoff:
            # What was learned may not hold once the lights are off or the camera has turned.
            self._drift += float(losses[-1]) if len(losses) else math.inf
            return
        self._drift = 0.0
        is_broken = losses > 1 - self.promise + _ROUNDING
        nearest = int(distances.argmin())
        self._noisy += bool(is_broken[nearest])
        self._violations.append(float(distances[is_broken].min(initial=math.inf)))
        if distances[nearest] > 0:
            self._samples.append((float(distances[nearest]), max(float(losses[nearest]), _ROUNDING)))
        if is_check:
            self._record_check(is_broken=bool(is_broken[nearest]))
        self._threshold = self._fit_threshold()

    def reset(self) -> None:
        """Restore the initial threshold and check schedule. The statistics are kept."""
        self._samples.clear()
        self._violations.clear()
        self._threshold = self._fit_threshold()
        self._check_after = 1
        self._has_adopted = False

    def _fit_threshold(self) -> float:
        """Return the largest distance at which the upper prediction bound of the loss still keeps the promise."""
        allowed_loss = 1 - self.promise
        ceiling = _MARGIN * min([self.cutoff, *self._violations])
        if allowed_loss == 0 or ceiling == 0:
            return -1.0
        if not (count := len(self._samples)):
            return ceiling
        log_gains = [math.log(loss / distance**_EXPONENT) for distance, loss in self._samples]
        mean = sum(log_gains) / count
        variance = (sum((gain - mean) ** 2 for gain in log_gains) + _PRIOR_DEVIATION**2) / count
        bound = mean + _DEVIATIONS * math.sqrt(variance * (1 + 1 / count))
        verified = max((distance for distance, loss in self._samples if loss <= allowed_loss), default=0.0)
        return min(ceiling, _REACH * verified, math.exp((math.log(allowed_loss) - bound) / _EXPONENT))

    def _record_check(self, *, is_broken: bool) -> None:
        """Count a spot check. Lengthen the interval to the next one if it passed, otherwise reset the interval."""
        self._checks += 1
        self._broken += is_broken
        self._since_check = 0
        self._check_after = 1 if is_broken else min(CHECK_INTERVAL_MAX, _CHECK_INTERVAL_GROWTH * self._check_after)


class ReusePolicy(Generic[_T]):
    """Holds one stream's key frames. Call `decide` for every frame and `learn` for every frame that was encoded."""

    def __init__(self, promise: float = PROMISE, *, ignore_small_changes: bool = False) -> None:
        """Create a policy that targets a cosine similarity of `promise`; see `AdaptiveThreshold`.

        With `ignore_small_changes`, the learned threshold alone decides, and a local change does not force an encode.
        """
        self.promise = promise
        self.ignore_small_changes = ignore_small_changes
        threshold_max = _TOLERANT_THRESHOLD_MAX if ignore_small_changes else _THRESHOLD_MAX
        self._threshold = AdaptiveThreshold(promise, threshold_max)
        self._key_frames: deque[_KeyFrame[_T]] = deque(maxlen=KEY_FRAMES)
        # Kept for `learn` until the key frames change.
        self._last_comparison: tuple[Thumbnail, NDArray[np.float64]] | None = None

    @property
    def stats(self) -> ReuseStats:
        """The counts of frames, reuses and spot checks so far."""
        return self._threshold.stats

    @property
    def threshold(self) -> float:
        """The current distance threshold. It is negative if reuse is disabled."""
        return self._threshold.distance

    def decide(self, thumbnail: Thumbnail) -> ReuseDecision[_T]:
        """Decide whether the frame with this thumbnail can reuse a key frame's features."""
        return self._decide(thumbnail, self._threshold.choose)

    def adopt(
        self, decision: ReuseDecision[_T], thumbnail: Thumbnail, features: NDArray[np.float32], value: _T
    ) -> ReuseDecision[_T]:
        """Add a key frame from another device and return a revised decision for the frame in `decision`."""
        self._add_key_frame(_build_key_frame(thumbnail, features, value), features.nbytes)
        return self._decide(decision.thumbnail, self._threshold.choose_again)

    def learn(self, decision: ReuseDecision[_T], features: NDArray[np.float32], value: _T) -> None:
        """Update the threshold from an encoded frame and add the frame as a key frame.

        `features` has shape (tokens, dim). Later frames that reuse this one receive `value`.
        """
        new = _build_key_frame(decision.thumbnail, features, value)
        keys, distances = self._compare(decision.thumbnail)
        compared = [
            index
            for index, distance in enumerate(distances)
            if (distance <= self._threshold.cutoff or index == len(keys) - 1)
            and keys[index].tokens.shape == new.tokens.shape
        ]
        cosines = np.array([_mean_cosine(keys[index], new) for index in compared])
        self._threshold.learn(distances[compared], cosines, is_check=decision.is_check)
        self._add_key_frame(new, features.nbytes)

    def discard(self, is_unwanted: Callable[[_T], bool]) -> None:
        """Stop reusing the key frames whose values `is_unwanted` selects."""
        kept = [key for key in self._key_frames if not is_unwanted(key.value)]
        if len(kept) < len(self._key_frames):
            self._key_frames = deque(kept, maxlen=KEY_FRAMES)
            self._last_comparison = None

    def reset(self) -> None:
        """Discard the key frames and the learned threshold. Call this when the encoder changes."""
        self._key_frames.clear()
        self._last_comparison = None
        self._threshold.reset()

    def _decide(
        self, thumbnail: Thumbnail, choose: Callable[[NDArray[np.float64]], ThresholdDecision]
    ) -> ReuseDecision[_T]:
        """Compare `thumbnail` with the key frames and let `choose` make the decision from the distances."""
        keys, distances = self._compare(thumbnail)
        choice = choose(distances)
        reused = None if choice.nearest is None else keys[choice.nearest].value
        return ReuseDecision(thumbnail, reused, choice.distance, choice.is_check)

    def _add_key_frame(self, key: _KeyFrame[_T], nbytes: int) -> None:
        """Add a key frame whose features take `nbytes`, evicting the oldest ones to stay within the memory limit."""
        self._key_frames.append(key)
        while len(self._key_frames) * nbytes > _KEYS_BYTES_MAX and len(self._key_frames) > 1:
            self._key_frames.popleft()
        self._last_comparison = None

    def _compare(self, thumbnail: Thumbnail) -> tuple[list[_KeyFrame[_T]], NDArray[np.float64]]:
        """Return the key frames of the same kind as `thumbnail` and the distance to each."""
        keys = [key for key in self._key_frames if key.thumbnail.kind == thumbnail.kind]
        if self._last_comparison is None or self._last_comparison[0] is not thumbnail:
            others = [key.thumbnail for key in keys]
            distances = thumbnail.distances(
                others, CANDIDATES, MOTION_CANDIDATES, ignore_small_changes=self.ignore_small_changes
            )
            self._last_comparison = thumbnail, distances
        return keys, self._last_comparison[1]


def _build_key_frame(thumbnail: Thumbnail, features: NDArray[np.float32], value: _T) -> _KeyFrame[_T]:
    """Build a key frame from at most `_TOKENS_MAX` evenly spaced tokens, precomputing their inverse norms."""
    tokens = features[:: -(-len(features) // _TOKENS_MAX)]
    scales = 1 / np.sqrt(np.maximum(np.einsum("td,td->t", tokens, tokens), 1e-24))
    return _KeyFrame(thumbnail, tokens, scales, value)


def _mean_cosine(one: _KeyFrame[_T], other: _KeyFrame[_T]) -> float:
    """Return the mean cosine similarity between corresponding tokens of two key frames."""
    products = np.einsum("td,td->t", one.tokens, other.tokens)
    return float(products @ (one.inverse_norms * other.inverse_norms)) / len(products)

"""Tests for the reuse policy on synthetic scenes."""

from __future__ import annotations

import copy
import functools

import numpy as np
import pytest
from edgecache.client.video.frame_reuse.distance import SIDE, Thumbnail
from edgecache.client.video.frame_reuse.policy import (
    CHECK_INTERVAL_MAX,
    KEY_FRAMES,
    AdaptiveThreshold,
    ReuseDecision,
    ReusePolicy,
)
from edgecache.protocol.errors import InvalidValue

SCENE = np.random.default_rng(1).integers(0, 128, (3, SIDE, SIDE), np.uint8)
FEATURES = np.random.default_rng(2).standard_normal((16, 8)).astype(np.float32)
OTHERS = np.random.default_rng(3).standard_normal((16, 8)).astype(np.float32)


def frame(changed: float = 0.0, kind: object = "720p", scene: np.ndarray = SCENE) -> Thumbnail:
    """Return the scene with one block offset by `changed`."""
    pixels = scene.copy()
    pixels[:, 32:64, 32:64] += round(127 * changed)
    return Thumbnail(pixels, kind)


def present(
    rule: ReusePolicy[int], thumbnail: Thumbnail, number: int = 0, features: np.ndarray = FEATURES
) -> ReuseDecision[int]:
    """Present a frame to the rule, and encode it if the rule requires that."""
    decision = rule.decide(thumbnail)
    if decision.reused is None:
        rule.learn(decision, features, number)
    return decision


def settled(promise: float = 0.99) -> ReusePolicy[int]:
    """Return a rule that has observed the scene for a while."""
    return copy.deepcopy(_settle(promise))


@functools.cache
def _settle(promise: float) -> ReusePolicy[int]:
    rule: ReusePolicy[int] = ReusePolicy(promise)
    for _ in range(4 * CHECK_INTERVAL_MAX):
        present(rule, frame())
    return rule


def test_the_first_frame_is_encoded_and_a_still_scene_reuses_it() -> None:
    rule: ReusePolicy[int] = ReusePolicy()
    assert present(rule, frame()).reused is None
    decisions = [present(rule, frame(), number) for number in range(1, 200)]
    assert sum(decision.reused is None for decision in decisions) < 20
    assert all(decision.is_check for decision in decisions if decision.reused is None)
    assert rule.stats.broken == 0
    assert rule.stats.frames == 200


def test_changed_frame_is_encoded() -> None:
    rule = settled()
    assert present(rule, frame(0.3)).reused is None


def test_recurring_scene_reuses_its_key_frame() -> None:
    rule = settled()
    present(rule, frame(0.5), 7, OTHERS)
    assert present(rule, frame(0.5), 7, OTHERS).reused == 7
    assert present(rule, frame(), 1).reused == 0


def test_gradual_drift_triggers_encoding() -> None:
    """Each frame is close to its predecessor, but drifts away from the last encoded frame."""
    rule = settled()
    decisions = [present(rule, frame(step / 100)) for step in range(100)]
    assert sum(decision.reused is None and not decision.is_check for decision in decisions) >= 4
    assert max(decision.distance for decision in decisions if decision.reused is not None) <= 1


def test_frame_of_a_different_size_is_encoded() -> None:
    rule = settled()
    assert present(rule, frame(kind="360p")).distance == float("inf")


def test_first_check_detects_a_sensitive_encoder() -> None:
    """The encoder's features for a still scene differ each time, so nothing is reused."""
    rule: ReusePolicy[int] = ReusePolicy()
    rng = np.random.default_rng(4)
    reused = 0
    for _ in range(100):
        features = rng.standard_normal((16, 8)).astype(np.float32)
        reused += present(rule, frame(rng.random() / 50), features=features).reused is not None
    assert reused == 0
    assert rule.stats.broken == rule.stats.checks > 0


def test_a_promise_of_one_reuses_nothing() -> None:
    assert settled(promise=1).stats.reused == 0


@pytest.mark.parametrize("promise", [0, -1, 1.01, float("nan"), float("inf")])
def test_invalid_promise_is_rejected(promise: float) -> None:
    with pytest.raises(InvalidValue, match="expected a cosine above 0, at most 1"):
        ReusePolicy(promise)


def test_encoder_change_resets_the_policy() -> None:
    rule = settled()
    rule.reset()
    assert present(rule, frame()).reused is None


def test_features_of_a_different_shape_are_not_compared() -> None:
    rule = settled()
    present(rule, frame(0.5), features=np.ones((3, 8), np.float32))
    assert rule.stats.broken == 0


def test_key_frames_are_bounded() -> None:
    rule = settled()
    for step in range(1, KEY_FRAMES + 1):
        present(rule, frame(scene=np.roll(SCENE, (step, 1), (1, 2))), step, OTHERS)
    assert present(rule, frame()).reused is None


@pytest.mark.slow
def test_violation_bound_falls_with_each_check() -> None:
    rule: ReusePolicy[int] = ReusePolicy()
    assert rule.stats.broken_share_max == 1
    shares = []
    for _ in range(500):
        present(rule, frame())
        shares.append(rule.stats.broken_share_max)
    assert shares == sorted(shares, reverse=True)
    assert shares[-1] < 0.2


def replay(losses: np.ndarray, distance: float = 0.2, limit: AdaptiveThreshold | None = None) -> list[float]:
    """Present frames at one distance from a key frame, and return the losses of those that are reused."""
    limit, reused, distances = limit or AdaptiveThreshold(), [], np.array([distance])
    for loss in losses:
        if (choice := limit.choose(distances)).nearest is None:
            limit.learn(distances, np.array([1 - loss]), is_check=choice.is_check)
        else:
            reused.append(loss)
    return reused


@pytest.mark.parametrize(("median", "deviation"), [(0.001, 0.5), (0.003, 0.4), (0.006, 0.1)])
def test_noise_safely_within_the_promise_is_reused(median: float, deviation: float) -> None:
    reused = np.array(replay(median * np.random.default_rng(1).lognormal(0, deviation, 2000)))
    assert len(reused) > 1500
    assert (reused > 0.01).mean() <= 0.01


@pytest.mark.parametrize("median", [0.009, 0.05, float("nan")])
def test_noise_near_or_beyond_the_promise_is_not_reused(median: float) -> None:
    assert replay(median * np.random.default_rng(1).lognormal(0, 0.2, 500)) == []


@pytest.mark.parametrize("verified", [0.0, 0.02])
def test_small_differences_do_not_vouch_for_large_ones(verified: float) -> None:
    limit = AdaptiveThreshold()
    assert replay(np.zeros(30), verified, limit)
    assert replay(np.full(30, 0.03), 0.2, limit) == []


def test_new_scene_is_checked_before_reuse() -> None:
    limit = AdaptiveThreshold()
    assert replay(np.full(30, 0.001), 0.2, limit)
    replay(np.ones(1), float("inf"), limit)
    assert replay(np.full(30, 0.03), 0.2, limit) == []


@pytest.mark.parametrize(("gestures", "is_checked"), [(1, False), (8, True)])
def test_scene_counts_as_new_once_small_changes_add_up(gestures: int, is_checked: bool) -> None:
    limit = AdaptiveThreshold()
    assert replay(np.full(30, 0.001), 0.2, limit)
    replay(np.full(gestures, 0.02), float("inf"), limit)
    assert limit.choose(np.array([0.2])).is_check == is_checked


@pytest.mark.parametrize(("features", "is_checked"), [(FEATURES, False), (OTHERS, True), (FEATURES[:1], True)])
def test_local_change_costs_a_check_only_if_the_features_changed(features: np.ndarray, is_checked: bool) -> None:
    rng = np.random.default_rng(5)
    rule: ReusePolicy[int] = ReusePolicy()

    def noisy(changed: float) -> Thumbnail:
        return frame(changed, scene=SCENE + rng.integers(0, 2, SCENE.shape, np.uint8))

    for _ in range(10):
        present(rule, noisy(0))
    present(rule, noisy(0.5), features=features)
    assert rule.decide(noisy(0.5)).is_check == is_checked


@pytest.mark.slow
@pytest.mark.parametrize("deviation", [0.25, 0.55], ids=["tokens", "pooled"])
def test_lower_promise_buys_more_reuse_and_is_kept(deviation: float) -> None:
    """The deviations are those of dinov2-small on real clips. One vector varies more than the mean of many tokens."""
    rng, counts = np.random.default_rng(6), []
    distances = rng.uniform(0.05, 1, 2000)
    losses = 0.1 * distances**1.5 * rng.lognormal(0, deviation, len(distances))
    for promise in 0.99, 0.95, 0.9:
        limit = AdaptiveThreshold(promise)
        reused = [loss for index, distance in enumerate(distances) for loss in replay(losses[[index]], distance, limit)]
        assert np.mean(np.array(reused) > 1 - promise) <= 0.01
        counts.append(len(reused))
    assert counts[2] > 1.4 * counts[1] > 2 * counts[0]

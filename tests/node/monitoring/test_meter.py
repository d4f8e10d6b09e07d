"""Tests for inference times and the time saved."""

from __future__ import annotations

import time
from pathlib import Path

import numpy as np
import pytest
from edgecache.node.monitoring.meter import FILL_S_MAX, MISSES_MAX, RequestMeter
from edgecache.node.monitoring.monitor import Monitor
from edgecache.node.monitoring.savings import BACKLOG_MAX
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.protocol.monitoring import ENCODER_ROWS_MAX, INFERENCE_TIMES_MAX, read_compute_s

from tests.cluster import LocalNode
from tests.fakes import OWN

from .helpers import MINE, entry


def test_each_hit_saves_the_time_stored_with_its_entry() -> None:
    meter = RequestMeter({}.get)
    meter.times.adopt({MINE: 99})
    for payload in (entry(1, 0.5), entry(2, 4), entry(3, 0.25, "other"), entry(4, encoder="reuse/links")):
        meter.on_hit(payload, Source.DISK)
    assert (meter.savings.settle(), meter.savings.unsettled) == (4.75, set())


def test_sampled_hits_are_divided_among_their_models() -> None:
    memory = {payload.key.packed: payload for payload in (entry(1, 1), entry(2, 3, "other"))}
    meter = RequestMeter(memory.get)
    meter.on_memory_hits(list(memory) * 512, 10_000)
    meter.on_memory_hits([], 0)
    assert meter.savings.settle() == pytest.approx(20_000, rel=0.05)


@pytest.mark.parametrize("slow", [range(1), range(32), range(150, 151), range(290, 291)], ids=str)
@pytest.mark.parametrize("is_in_memory", [False, True])
def test_call_that_loaded_the_model_does_not_price_other_hits(slow: range, is_in_memory: bool) -> None:
    entries = [entry(number % 256, 0.01 + (5 / len(slow) if number in slow else 0)) for number in range(300)]
    memory = {number.to_bytes(32, "big") + MINE: payload for number, payload in enumerate(entries)}
    meter = RequestMeter(memory.get)
    if is_in_memory:
        meter.on_memory_hits(list(memory), len(memory))
    else:
        for payload in entries:
            meter.on_hit(payload, Source.DISK)
    assert 2.99 <= meter.savings.settle() <= 8.01  # Computing took 3 s, and loading 5 s.


def test_entry_without_a_time_does_not_make_a_batch_an_outlier() -> None:
    meter = RequestMeter({}.get)
    for seconds in [1e-9] + [2.0] * 13:  # A note rounds the first to 0.
        meter.on_hit(entry(1, seconds), Source.DISK)
    assert meter.savings.settle() == pytest.approx(26)


def test_expensive_minority_keeps_its_price() -> None:
    meter, rng = RequestMeter({}.get), np.random.default_rng(0)
    times_s = rng.choice([0.1, 0.1, 2.0], 1000) * rng.uniform(0.9, 1.1, 1000)
    for seconds in times_s:
        meter.on_hit(entry(1, seconds), Source.DISK)
    assert meter.savings.settle() == pytest.approx(times_s.sum(), rel=0.25)


@pytest.mark.parametrize("batch", [1, 8])
def test_slow_first_call_is_left_out_of_an_encoders_time(batch: int) -> None:
    times = RequestMeter({}.get).times
    for started, ended in [(0, 6)] * batch + [(6, 7)] * batch:
        times.record(MINE, started, ended)
    assert times.get(MINE) == 1 / batch


def test_hits_are_credited_once_their_time_is_known_and_never_repriced() -> None:
    meter = RequestMeter({}.get)
    meter.on_hit(entry(1), Source.DISK)
    assert meter.savings.settle() == 0
    meter.times.adopt({MINE: 2})
    assert meter.savings.settle() == 2
    meter.times.record(MINE, 0, 0.5)
    meter.on_hit(entry(1), Source.DISK)
    assert meter.savings.settle() == 2.5


@pytest.mark.parametrize(("filled_at", "expected_s"), [(2, 0.5), (FILL_S_MAX + 1, None)])
def test_fills_of_a_batch_share_its_time(filled_at: float, expected_s: float | None) -> None:
    meter = RequestMeter({}.get, iter([0] * 4 + [filled_at] * 4).__next__)
    for number in range(4):
        meter.on_miss(entry(number).key.packed)
    for number in range(4):
        meter.on_fill(entry(number))
    assert meter.times.get(MINE) == expected_s


async def test_borrowed_time_follows_the_member_that_measures_it(node: LocalNode, bare_node: LocalNode) -> None:
    bare_node.monitor.meter.on_hit(entry(1), Source.DISK)
    for started, ended, mean_s in ((0, 9, 9), (10, 15, 7)):
        node.monitor.meter.times.record(MINE, started, ended)
        bare_node.monitor.learn_from(await node.status.activities())
        assert bare_node.monitor.meter.times.get(MINE) == mean_s


async def test_search_does_not_count_as_a_hit(node: LocalNode, client) -> None:
    digest = (await client.post("/v1/features", data=b"1")).headers["EdgeCache-Digest"]
    assert (await client.get(f"/v1/features/{digest}/similar")).ok
    assert node.stats.hit_ratio() == 0


def test_tables_are_bounded() -> None:
    meter = RequestMeter({}.get)
    meter.on_miss(entry(0).key.packed)
    for number in range(MISSES_MAX):
        meter.on_miss(key := number.to_bytes(64, "big"))
        meter.on_memory_hits([key] * 9, 9)
        meter.times.record(key[32:], 0, 1)
        meter.times.adopt({key: 1})
    meter.on_fill(entry(0))
    assert meter.times.get(MINE) is meter.times.get(bytes(32)) is meter.times.get(bytes(64)) is None
    assert len(meter.savings.backlog) <= BACKLOG_MAX
    assert len(meter.savings.totals) == ENCODER_ROWS_MAX
    assert len(meter.times.snapshot()) == len(meter.savings.unsettled) == INFERENCE_TIMES_MAX


@pytest.mark.parametrize("text", ["", "-1", "nan", "1e9", "9" * 12, "9" * 5000, np.ones(2)], ids=range(7))
def test_implausible_compute_time_is_ignored(text: object) -> None:
    assert read_compute_s({"compute_us": text}) is None


async def test_inference_times_survive_a_restart_and_replace_a_corrupt_file(node: LocalNode, tmp_path: Path) -> None:
    (path := tmp_path / "times").write_bytes(b"\xc1")
    options = {"encoder": None, "secondary_encoders": (), "disk_error": None, "write_error": lambda: None}
    monitor = Monitor(node.stats, node.store, time.monotonic, stalled_s=lambda encoder: 0.0, path=path, **options)
    monitor.meter.times.record(MINE, 0, 0.25)
    await monitor.close()
    restarted = Monitor(node.stats, node.store, time.monotonic, stalled_s=lambda encoder: 0.0, path=path, **options)
    restarted.meter.on_hit(entry(1), Source.DISK)
    assert restarted.report().saved_ms == 250


# A hit is owed to the cluster once per entry that another device computed.
def test_bursts_are_estimated_and_never_exceed_the_entries_that_arrived():
    meter = RequestMeter({}.get)
    keys = [FeatureKey(digest_of(b"%d" % number), OWN) for number in range(2000)]
    for key in keys:
        meter.on_stored(key, is_from_peer=True)
    for start in range(0, 2000, 100):  # Twenty passes over all entries, each with another sample.
        meter.on_memory_hits([key.packed for key in keys[start : start + 100]], 2000)
        assert 1990 <= meter.peer_hits.count <= 2000


async def test_delegated_encode_is_not_a_gain_but_a_members_own_is(cluster, connect):
    worker = await cluster.start()
    node = await cluster.start(encoder=None)
    await cluster.join(worker, node)
    own, shared = (np.full((32, 32, 3), shade, np.uint8) for shade in (1, 2))
    await (await connect(worker)).encode(shared)
    client = await connect(node)
    for image in own, own, shared, shared:
        await client.encode(image)
    assert (node.stats.delegated_out, node.status.counters()["hits_from_others"]) == (1, 1)
    assert worker.status.counters()["hits_from_others"] == 0

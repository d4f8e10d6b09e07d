"""Each request reaches the counters, the monitor, the prefetcher and the access log once, on any path."""

from unittest.mock import Mock, call

import numpy as np
import pytest
from edgecache.common.stats import Stats
from edgecache.node.lookup import access_log
from edgecache.node.lookup.access_log import AccessLog, AccessRecorder
from edgecache.node.lookup.counter import RequestCounter
from edgecache.node.lookup.memory_reader import LOCAL_STREAM, MemoryReader
from edgecache.node.lookup.results import FoundFeatures
from edgecache.node.tiers.memory.arena import ENTRY_BYTES
from edgecache.protocol import payload as payloads
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.monitoring import compute_note

from tests.factories import new_versions

MODEL, FUNCTION = EncoderIdentity.declared("model", "1"), EncoderIdentity.declared("function:f", "1+calls")
A, B, C = (bytes([letter]) * 32 for letter in b"abc")


def entry(digest, encoder, **options):
    return payloads.encode(np.ones((1, 4), np.float32), FeatureKey(digest, encoder), **options)


FEATURES, SECRET, RESULT = entry(A, MODEL), entry(B, FUNCTION), entry(C, FUNCTION, note=compute_note(1.0))
KEY = FEATURES.key.packed


@pytest.mark.parametrize(
    ("payload", "source", "follows_miss", "counts", "events"),
    [
        (FEATURES, Source.DISK, False, (1, 1, 0), [call.on_latency(Source.DISK, 2.0), call.on_hit(FEATURES)]),
        (RESULT, Source.PEER, False, (1, 1, 0), [call.on_latency(Source.PEER, 2.0), call.on_hit(RESULT)]),
        (SECRET, Source.DISK, False, (0, 0, 0), []),
        (FEATURES, Source.ENCODER, False, (1, 0, 1), [call.on_latency(Source.ENCODER, 2.0), call.on_encoded()]),
        (FEATURES, Source.ENCODER, True, (0, 0, 0), [call.on_latency(Source.ENCODER, 2.0), call.on_encoded()]),
        (None, None, False, (1, 0, 1), [call.on_latency("miss", 2.0), call.on_miss(KEY)]),
        (None, None, True, (0, 0, 0), [call.on_latency("miss", 2.0)]),
    ],
)
def test_request_counts_as_one_hit_or_one_miss(payload, source, follows_miss, counts, events):
    stats, observer = Stats(), Mock()
    found = None if payload is None else FoundFeatures(payload, source, "node")
    RequestCounter(stats, observer).record(KEY, found, 2.0, follows_miss=follows_miss)
    assert ((stats.requests, sum(stats.hits.values()), stats.misses), observer.mock_calls) == (counts, events)


class FastPath:
    def __init__(self, has_log=True):
        entries, versions = {each.key.packed: each for each in (FEATURES, SECRET, RESULT)}, new_versions()
        for encoder in MODEL, FUNCTION:
            versions.registry.register(encoder)
        self.store, self.stats, self.observer, self.feed, self.log = (
            Mock(peek=entries.get),
            Stats(),
            Mock(),
            Mock(),
            Mock(),
        )
        log = self.log if has_log else None
        self.reader = MemoryReader(self.store, versions, self.stats, self.observer, self.feed, log)

    @property
    def counts(self):
        return self.stats.requests, self.stats.hits[Source.MEMORY], self.stats.misses


@pytest.mark.parametrize("stream", [None, "door"])
@pytest.mark.parametrize(("read", "requested"), [([FEATURES], FEATURES), ([SECRET, RESULT], RESULT)])
def test_hits_on_a_fast_path_are_recorded_everywhere_and_secrets_only_as_accesses(read, requested, stream):
    path, keys = FastPath(has_log=stream is not None), [each.key.packed for each in read]
    for _ in range(2):
        path.reader.record_hits(keys, stream)
    assert path.counts == (2, 2, 0)
    assert path.observer.mock_calls == [call.on_memory_hits([requested.key.packed], 1)] * 2
    assert path.store.memory.accesses.mock_calls == [call.record_unchecked(keys)] * 2
    assert path.feed.mock_calls == [call.report_later(stream, key) for key in keys * 2 if stream]
    assert path.log.mock_calls == [call.record_requests([requested.key.digest], requested.key.encoder)] * 2 * bool(
        stream
    )


@pytest.mark.parametrize("stream", [None, "door"])
def test_misses_on_a_fast_path_are_recorded_everywhere(stream):
    path = FastPath(has_log=stream is not None)
    path.reader.record_misses([KEY], stream)
    path.reader.record_misses([], stream)
    path.reader.record_hits([], stream)
    assert path.counts == (1, 0, 1)
    assert path.feed.mock_calls == [call.report_later(stream, KEY)] * bool(stream)
    assert path.log.mock_calls == [call.record_misses([A], MODEL)] * bool(stream)


def test_shared_memory_hits_are_reduced_by_the_share_of_secrets_in_their_sample():
    path, keys = FastPath(), [KEY, SECRET.key.packed, RESULT.key.packed, bytes(64)]
    path.reader.record_shared_hits(40, keys)
    assert path.observer.mock_calls == [call.on_memory_hits([keys[0], *keys[2:]], 30)]
    assert path.store.memory.accesses.mock_calls == [call.record(keys)]
    assert path.feed.mock_calls == [call.report(LOCAL_STREAM, keys)]
    path.reader.record_shared_hits(5, [])
    assert path.counts == (35, 35, 0)


class Recording:
    def __init__(self):
        self.log, self.sizes = Mock(), {}
        self.recorder = AccessRecorder(self.log, size_of=lambda key: self.sizes.get(key, 0))

    @property
    def rows(self):
        return [(each.args[0], each.args[2].nbytes) for each in self.log.add_row.call_args_list]


def test_only_recent_misses_wait_for_their_size_and_their_upload(monkeypatch):
    monkeypatch.setattr(access_log, "MISSED_MAX", 2)
    recorder = (recording := Recording()).recorder
    recorder.record_misses([A, B, C], MODEL)
    recorder.record_size(B + MODEL.digest, 0)
    recording.sizes = {digest + MODEL.digest: 7 for digest in (A, B, C)}
    for digest in A, B, C, C:
        recorder.on_store_change(digest + MODEL.digest)
        recorder.record_upload(digest, MODEL)
    assert recording.rows == [(A, 0), (B, 7), (C, 7), (A, 7), (C, 7)]


def test_miss_of_a_function_is_logged_with_its_result_which_includes_the_size_of_its_secret():
    recorder = (recording := Recording()).recorder
    recorder.record_misses([B], FUNCTION)
    for payload in FEATURES, SECRET, RESULT, RESULT:
        recorder.record_fill(payload)
    assert recording.rows == [(C, RESULT.nbytes + SECRET.nbytes + ENTRY_BYTES), (C, RESULT.nbytes)]


HEADER = "time,device,digest,encoder,entry_bytes\n"


def write_rows(path, *times_s):
    now_s = 0.0
    log = AccessLog(path, "door", lambda: now_s)
    for time_s in times_s:
        now_s = time_s
        AccessRecorder(log, size_of=lambda key: 7).record_requests([A], MODEL)
    log.write()
    log.close()


def times_in(path):
    return [line.partition(",")[0] for line in path.read_text().splitlines()[1:]] if path.exists() else None


@pytest.mark.parametrize(
    ("content", "times_s", "rotated", "current"),
    [
        ("", [5], None, ["5.000"]),
        (HEADER, [5], None, ["5.000"]),
        (HEADER + "damaged,row\n", [5], ["damaged"], ["5.000"]),
        (HEADER, [100, 40], None, ["100.000", "100.000"]),
        (HEADER, [100, 39], ["100.000"], ["39.000"]),
    ],
)
def test_log_is_rotated_only_if_it_is_damaged_or_the_clock_jumps_back(tmp_path, content, times_s, rotated, current):
    (path := tmp_path / "access.csv").write_text(content)
    write_rows(path, *times_s)
    assert (times_in(tmp_path / "access.1.csv"), times_in(path)) == (rotated, current)

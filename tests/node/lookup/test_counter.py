"""Each request reaches the counters and the monitor once."""

from unittest.mock import Mock, call

import pytest
from edgecache.common.stats import Stats
from edgecache.node.lookup.counter import RequestCounter
from edgecache.node.lookup.results import FoundFeatures
from edgecache.protocol.features import Source

from .helpers import FEATURES, MODEL, PACKED_KEY, RESULT, SECRET, entry


@pytest.mark.parametrize(
    ("payload", "source", "follows_miss", "counts", "events"),
    [
        (
            FEATURES,
            Source.DISK,
            False,
            (1, 1, 0),
            [call.on_latency(Source.DISK, 2.0), call.on_hit(FEATURES, Source.DISK)],
        ),
        (RESULT, Source.PEER, False, (1, 1, 0), [call.on_latency(Source.PEER, 2.0), call.on_hit(RESULT, Source.PEER)]),
        (SECRET, Source.DISK, False, (0, 0, 0), []),
        (
            FEATURES,
            Source.ENCODER,
            False,
            (1, 0, 1),
            [call.on_latency(Source.ENCODER, 2.0), call.on_encoded(PACKED_KEY)],
        ),
        (
            FEATURES,
            Source.ENCODER,
            True,
            (0, 0, 0),
            [call.on_latency(Source.ENCODER, 2.0), call.on_encoded(PACKED_KEY)],
        ),
        (None, None, False, (1, 0, 1), [call.on_latency("miss", 2.0), call.on_miss(PACKED_KEY)]),
        (None, None, True, (0, 0, 0), [call.on_latency("miss", 2.0)]),
    ],
)
def test_request_counts_as_one_hit_or_one_miss(payload, source, follows_miss, counts, events):
    stats, observer = Stats(), Mock(admit_request=lambda key, is_hit: True)
    found = None if payload is None else FoundFeatures(payload, source, "node")
    RequestCounter(stats, observer).record(PACKED_KEY, FEATURES.key.encoder, found, 2.0, follows_miss=follows_miss)
    assert ((stats.requests, sum(stats.hits.values()), stats.misses), observer.mock_calls) == (counts, events)


def test_batch_counts_its_hits_by_source_without_the_repeats():
    stats, observer = Stats(), Mock(select_repeats=lambda keys: {keys[0]})
    sources = Source.DISK, Source.DISK, Source.PEER, Source.DISK
    hits = [FoundFeatures(entry(bytes([number]) * 32, MODEL), source, "node") for number, source in enumerate(sources)]
    RequestCounter(stats, observer).record_hits(hits, 0.5)
    assert (stats.requests, stats.hits[Source.DISK], stats.hits[Source.PEER]) == (3, 2, 1)
    assert [len(each.args[2]) for each in observer.on_hit.call_args_list] == [2, 1]
    assert observer.on_latency.call_args_list == [call(Source.DISK, 1.0, 2), call(Source.PEER, 0.5, 1)]

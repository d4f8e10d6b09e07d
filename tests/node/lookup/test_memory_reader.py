"""Tests for the parsed-request cache and hit accounting that the fast paths share."""

from edgecache.node.lookup.memory_reader import PARSED_REQUESTS_MAX
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey, digest_of

from tests.cluster import LocalNode
from tests.fakes import OWN


async def test_only_recorded_hits_are_counted(node: LocalNode) -> None:
    key, reader = FeatureKey(digest_of(b"image"), OWN), node.lookup.memory_reader()
    await node.lookup.get(key, b"image")
    assert reader.peek(key.packed) is not None
    assert (node.stats.requests, node.stats.hits[Source.MEMORY]) == (1, 0)
    reader.record_hits([key.packed])
    reader.record_shared_hits(5, [key.packed])
    assert (node.stats.requests, node.stats.hits[Source.MEMORY]) == (7, 6)


async def test_parsed_requests_are_bounded_and_cleared_by_invalidation(node: LocalNode) -> None:
    reader = node.lookup.memory_reader()
    assert reader.get_parsed(0) is None
    for template in range(PARSED_REQUESTS_MAX + 1):
        reader.cache_parsed(template, "parsed")
    assert reader.get_parsed(0) is None
    assert reader.get_parsed(PARSED_REQUESTS_MAX) == "parsed"
    await node.invalidator.invalidate(OWN.name, "2", immediately=True, by="test")
    assert reader.get_parsed(PARSED_REQUESTS_MAX) is None

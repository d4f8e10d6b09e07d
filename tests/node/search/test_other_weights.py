"""Searches after an upgrade of a model."""

import asyncio

import numpy as np
import pytest
from edgecache.node.lookup.results import LookupScope
from edgecache.node.search import other_weights
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, SearchableKey, digest_of
from edgecache.protocol.labels import ImageLabel, LabelQuery
from edgecache.protocol.links import label_encoder
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import OWN

OLD, NEW = (EncoderIdentity.declared("shelf", version) for version in "12")


def features(encoder, number):
    return payloads.encode(np.ones((1, 4), np.float32), SearchableKey(digest_of(b"%d" % number), encoder))


async def index(node, encoder, numbers, label=None):
    for each in encoder, label_encoder(encoder.digest):
        await node.encoders.announce(each)
    for number in numbers:
        stored = (await node.writes.put(features(encoder, number), is_fill=True)).payload
        assert await node.labels.add(stored, label or ImageLabel(f"SKU-{number}"))


async def search(node, where=None, wait_s=5):
    await node.encoders.announce(NEW)
    return await node.similarity.search(features(NEW, 999), 3, scope=LookupScope.CLUSTER, wait_s=wait_s, where=where)


async def is_incomplete(node, where=None):
    result = await search(node, where)
    assert result.other_weights in (b"", OLD.digest)
    assert not result.unread
    return bool(result.other_weights)


@pytest.mark.parametrize("peers", [0, 3])
@in_virtual_time
async def test_search_is_incomplete_until_the_last_image_is_indexed_again(peers):
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        nodes = [node] + [await cluster.add_peer(node, encoder=None) for _ in range(peers)]
        await index(node, OLD, range(12))
        await index(node, OWN, range(20, 22))  # Another model is not another version.
        for number in range(12):
            assert [await is_incomplete(each) for each in nodes] == [True] * len(nodes)
            await index(node, NEW, [number])
        assert [await is_incomplete(each) for each in nodes] == [False] * len(nodes)


@pytest.mark.parametrize("count", [1, 12])
@in_virtual_time
async def test_images_that_old_weights_index_later_are_noticed(count, monkeypatch):
    monkeypatch.setattr(other_weights, "CHANGES_MAX", 4)
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        await index(node, OLD, [0])
        await index(node, NEW, range(count))
        assert not await is_incomplete(node)
        await index(node, OLD, range(1, count + 1))
        assert await is_incomplete(node)


@in_virtual_time
async def test_more_versions_than_are_remembered_are_all_checked(monkeypatch):
    monkeypatch.setattr(other_weights, "PAIRS_MAX", 1)
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        for encoder in EncoderIdentity.declared("shelf", "0"), OLD, NEW:
            await index(node, encoder, [0])
        assert not await is_incomplete(node)
        await index(node, OLD, [1])
        assert await is_incomplete(node)


@in_virtual_time
async def test_withdrawn_images_are_not_missing():
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        await index(node, OLD, range(3))
        await index(node, NEW, range(2))
        await node.labels.remove(features(NEW, 1).key, ImageLabel("SKU-1"), prune=True)
        assert await is_incomplete(node)
        await node.labels.remove(features(OLD, 2).key, ImageLabel("SKU-2"), prune=True)
        assert not await is_incomplete(node)


@in_virtual_time
async def test_search_is_incomplete_again_once_the_new_labels_are_gone():
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        for encoder in OLD, NEW:
            await index(node, encoder, range(3))
        assert not await is_incomplete(node)
        for number in range(3):
            node.store.remove(features(NEW, number).key.digest + label_encoder(NEW.digest).digest)
        assert await is_incomplete(node)


@in_virtual_time
async def test_filter_that_selects_none_of_the_old_labels_is_complete():
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        await index(node, OLD, [0], ImageLabel("", "door", 100, 200))
        await index(node, OLD, [1])
        filters = [LabelQuery("yard"), LabelQuery("door"), LabelQuery(since=201), LabelQuery(since=200), None]
        for _ in range(2):
            assert [await is_incomplete(node, where) for where in filters] == [False, True, False, True, True]


@in_virtual_time
async def test_complete_index_is_scanned_once_and_a_slow_scan_counts_as_unread():
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        await index(node, OLD, [0])
        await node.labels.remove(features(OLD, 0).key, ImageLabel("SKU-0"), prune=True)
        read, reads = node.store.read, []

        async def read_slowly(key):
            reads.append(key)
            await asyncio.sleep(3)
            return await read(key)

        node.store.read = read_slowly
        assert [(await search(node, wait_s=2)).unread for _ in range(3)] == [1, 0, 0]
        assert len(reads) == 1

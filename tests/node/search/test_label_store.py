"""When labels are rewritten, and what happens when they cannot be read."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from edgecache.node.lookup.results import LookupScope
from edgecache.node.peers.inconclusive import InconclusiveBatch, InconclusiveMiss
from edgecache.node.writes.batches import PutResult
from edgecache.protocol.errors import TooManyLabels
from edgecache.protocol.keys import EncoderIdentity
from edgecache.protocol.label_records import record_key
from edgecache.protocol.labels import LABELS_MAX, ImageLabel, LabelQuery
from edgecache.protocol.payload import EntryVersion
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.spies import watch

from .helpers import DOOR, ENCODER, key, start_with_features


@in_virtual_time
async def test_slow_label_lookup_is_canceled_and_a_failed_one_is_raised():
    async def hang(*arguments):
        try:
            await asyncio.Event().wait()
        finally:
            canceled.append(True)

    async with LocalCluster() as cluster:
        node, _ = await start_with_features(cluster)
        node.lookup.find_many = AsyncMock(side_effect=ZeroDivisionError)
        with pytest.raises(ZeroDivisionError):
            await node.labels.get_many([key(0).digest], ENCODER, LookupScope.LOCAL, 1)
        node.lookup.find_many, canceled = hang, []
        assert (await node.labels.get_many([key(0).digest], ENCODER, LookupScope.LOCAL, 1), canceled) == ({}, [True])


@in_virtual_time
async def test_label_record_is_rewritten_only_if_its_labels_or_the_age_of_its_features_change(monkeypatch):
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        put = watch(monkeypatch, node.writes, "put")
        assert [await node.labels.add(features, DOOR) for _ in range(2)] == [True, True]
        assert put.call_count == 1
        for _ in range(2):  # The first removal is recorded, because a record that has yet to be merged may match it.
            await node.labels.remove(features.key, ImageLabel("gate"))
        assert put.call_count == 2
        await node.labels.add(features.with_entry_version(EntryVersion(features.stamp, 1000)), DOOR)
        assert node.store.peek(record_key(features.key).packed).entry_version.created_s == 1000
        node.writes.put = AsyncMock(return_value=PutResult(0, features))
        assert not await node.labels.add(features, ImageLabel("no room"))


@in_virtual_time
async def test_silent_member_prevents_a_label_only_if_it_may_hold_earlier_ones():
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        node.lookup.fetch = AsyncMock(side_effect=InconclusiveMiss("silent"))
        assert await node.labels.add(features, DOOR)
        node.order.record([(record_key(features.key).packed, node.writes.clock(), 1)])
        with pytest.raises(InconclusiveMiss):
            await node.labels.add(features, DOOR)
        digests = [features.key.digest]
        unanswered = InconclusiveBatch(InconclusiveMiss("silent"), [record_key(features.key)])
        node.lookup.find_many = AsyncMock(side_effect=unanswered)
        assert await node.labels.get_many(digests, ENCODER, LookupScope.CLUSTER, 1) == {}
        unlabeled = EncoderIdentity.declared("unlabeled", "1")
        assert await node.labels.get_many(digests, unlabeled, LookupScope.CLUSTER, 1) == {digests[0]: []}


@in_virtual_time
async def test_label_beyond_the_limit_is_refused_and_the_others_can_still_change():
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        labels = [ImageLabel(f"{number}.jpg") for number in range(LABELS_MAX - 1)]
        for label in *labels, ImageLabel("", "door", 10, 10), ImageLabel("", "door", 20, 20):
            assert await node.labels.add(features, label)
        for label in ImageLabel("another.jpg"), ImageLabel("", "gate", 900, 900):
            with pytest.raises(TooManyLabels):
                await node.labels.add(features, label)
        (found,) = (await node.labels.get_many([features.key.digest], ENCODER, LookupScope.LOCAL, 1)).values()
        assert set(found) == {*labels, ImageLabel("", "door", 10, 20)}


@in_virtual_time
async def test_recurring_frame_joins_the_oldest_sightings_of_the_camera_that_has_most():
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        others = [ImageLabel("a.jpg"), ImageLabel("", "gate", 1, 1), ImageLabel("", "gate", 50, 50)]
        sightings = [ImageLabel(f"{time}.jpg", "sign", time, time + 5) for time in range(100, 4100, 100)]
        for label in *others, *sightings:
            assert await node.labels.add(features, label)
        (found,) = (await node.labels.get_many([features.key.digest], ENCODER, LookupScope.LOCAL, 1)).values()
        assert set(found) == {*others, *sightings[-12:], ImageLabel("100.jpg", "sign", 100, 2805)}
        assert all(any(map(LabelQuery("sign", *each.span).matches, found)) for each in sightings)

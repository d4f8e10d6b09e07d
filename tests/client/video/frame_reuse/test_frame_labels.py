"""When a stream reports its key frames."""

import asyncio
import random
from types import SimpleNamespace
from unittest.mock import AsyncMock

import numpy as np
import pytest
from edgecache import Refused
from edgecache.client.video.frame_reuse.frame_labels import EXTENSION_MIN_S, QUEUED_MAX, FrameLabeler
from edgecache.client.video.frame_reuse.stream import Stream
from edgecache.client.video.frame_reuse.thumbnails import make_thumbnail
from edgecache.protocol.features import Features, Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.labels import LABELS_MAX, ImageLabel, LabelQuery, merge_labels
from edgecache.protocol.problems import ProblemCode


async def report(frames, error=None):
    sent = []

    async def send(key, label):
        sent.append((key, label.time))
        if error:
            raise error

    labeler = FrameLabeler("door", send)
    for time_s, key in enumerate(frames):
        labeler.record(SimpleNamespace(key=key, converted_from=None), time_s)
    await labeler.close()
    return sent


async def test_reused_frame_is_reported_at_intervals_and_at_its_end():
    assert await report("a" * 25 + "bbb") == [("a", 0), ("a", 10), ("a", 20), ("b", 25), ("a", 24), ("b", 27)]


async def test_brief_sighting_is_reported_once():
    assert await report("aabb") == [("a", 0), ("b", 2)]


@pytest.mark.parametrize("seed", range(5))
async def test_filter_finds_every_frame_if_since_allows_for_the_extension(seed):
    rng, labels, shown = random.Random(seed), {}, []

    async def send(key, label):
        labels[key] = merge_labels(labels.get(key, []), label)

    labeler, time_s, key = FrameLabeler("door", send), 100.0, 0
    for _ in range(400):
        time_s += rng.choices([0.25, 1, 12, 40, -3], [80, 16, 3, 1, 5])[0]
        if rng.random() < 0.3:
            key = rng.randrange(20)
        shown.append((key, time_s))
        labeler.record(SimpleNamespace(key=key, converted_from=None), time_s)
    await labeler.close()
    for key, time_s in shown:
        assert any(map(LabelQuery("door", time_s - EXTENSION_MIN_S, time_s).matches, labels[key]))
        assert all((key, end_s) in shown for label in labels[key] for end_s in label.span)


async def test_backlog_is_bounded_and_failures_are_logged_once(caplog):
    sent = await report(range(1000), Refused(503, "busy"))
    assert (len(sent), sent[-1], caplog.text.count("busy")) == (QUEUED_MAX, (999, 999), 1)


@pytest.mark.parametrize("earlier", [0, 10])
async def test_recurring_scene_gets_a_new_reference_frame_instead_of_losing_sightings(earlier, caplog):
    """`earlier` labels of the first frame come from another stream, so only the node knows when it is full."""
    labels = {}

    async def send(key, label):
        others = [ImageLabel(str(number)) for number in range(earlier)] if not labels else []
        merged = merge_labels(labels.get(key, others), label)
        if len(merged) > LABELS_MAX:
            raise Refused(409, "full", code=ProblemCode.TOO_MANY_LABELS)
        labels[key] = merged

    async def encode(image):
        key = FeatureKey(digest_of(image.tobytes()), EncoderIdentity.declared("model", "1"))
        return Features(np.ones((1, 8), np.float32), key, 1.0, "float32", Source.ENCODER, "")

    stream = Stream(encode, labeler=FrameLabeler("door", send))
    scene = np.random.default_rng(0).integers(0, 255, (256, 256, 3), np.uint8)
    times = [100.0 * sighting + frame / 10 for sighting in range(1, 41) for frame in range(2)]
    for number, time_s in enumerate(times):
        frame = scene.copy()
        frame[0, 0, 0] = number
        await stream.encode_lazily(lambda crop: make_thumbnail(scene, crop), frame.copy, time=time_s)
        await asyncio.sleep(0)
    await stream.close()
    assert {label.time // 100 for each in labels.values() for label in each if label.time} == set(range(1, 41))
    assert stream.stats.reused > len(times) / 2
    assert not caplog.text


async def test_key_frame_is_full_after_its_last_label_without_asking_the_node():
    labeler, features = FrameLabeler("door", AsyncMock()), SimpleNamespace(key="a", converted_from=None)
    for number in range(LABELS_MAX):
        assert not labeler.is_full(features)
        labeler.record(features, 100.0 * number)
    assert labeler.is_full(features)
    await labeler.close()

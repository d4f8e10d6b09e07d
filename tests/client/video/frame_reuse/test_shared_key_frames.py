"""Tests for sharing key frames between devices."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache import Client
from edgecache.client.client import get_core
from edgecache.client.video.frame_reuse import shared_key_frames
from edgecache.client.video.frame_reuse.distance import SIDE, Thumbnail
from edgecache.client.video.frame_reuse.key_frames import KeyFrameStore
from edgecache.client.video.frame_reuse.shared_key_frames import (
    KEYS_MAX,
    KeyFrame,
    SharedKeyFrames,
    entry_name,
    merge_records,
    select_comparable,
)
from edgecache.client.video.frame_reuse.thumbnails import make_thumbnail
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

from tests.client.video.films import CORRIDOR, STREET

from .helpers import MINE, NOWHERE, capture, encode

if TYPE_CHECKING:
    from edgecache.client.video.frame_reuse.stream import Stream

    from tests.cluster import LocalNode
    from tests.fixtures import Connect

SCENES = [np.roll(scene, shift, 1) for scene in (CORRIDOR, STREET) for shift in range(0, 160, 40)]


async def watched(camera: Stream, count: int = 5) -> list[str]:
    """Encode the scenes in order, and return how each frame got its features."""
    results = [await camera.encode(capture(scene)) for scene in SCENES for _ in range(count)]
    return ["encoded" if features.reused_from is None else "reused" for features in results]


@pytest.mark.slow
async def test_second_device_reuses_the_features_of_shared_key_frames(connect: Connect, node: LocalNode) -> None:
    first, second, third = [await connect(node, **MINE) for _ in range(3)]
    assert (await watched(first.stream("corridor"))).count("encoded") >= len(SCENES)
    await first.close()
    camera = second.stream("corridor")
    encoded = 0
    for scene in SCENES:
        for _ in range(5):
            result = await camera.encode(capture(scene))
            assert np.abs(result.array - encode(scene)).max() < 5
            if result.reused_from is None:
                encoded += 1
            else:
                named = await second.get(result.reused_from)
                assert named is not None
                assert np.allclose(named.array, result.array, atol=1)
    assert encoded <= 4
    assert (camera.stats.broken, camera.stats.frames) == (0, 5 * len(SCENES))
    assert camera.stats.checks >= 3
    assert (await watched(third.stream("another"), 1)).count("encoded") >= len(SCENES)


async def test_concurrent_devices_exchange_key_frames(
    connect: Connect, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_key_frames, "SYNC_INTERVAL_S", 0.0)
    cameras = [(await connect(node, **MINE)).stream("corridor") for _ in range(2)]
    encoded = [0, 0]
    for scene in SCENES:
        for number, camera in enumerate(cameras):
            encoded[number] += (await camera.encode(capture(scene))).reused_from is None
            await camera.close()
    assert encoded[0] == len(SCENES)
    assert encoded[1] <= 3


async def test_first_check_detects_a_false_record(connect: Connect, node: LocalNode) -> None:
    """The shared record claims that the corridor's image has the features of the street."""
    cache = await connect(node, **MINE)
    street = await cache.encode(STREET)
    core = get_core(cache)
    store = KeyFrameStore(core.pipeline, core.options.for_read)
    thumbnail = await make_thumbnail(capture(CORRIDOR))
    name = entry_name(KeyFrame(street.key.digest, thumbnail))
    await store.put_thumbnail(street.key.digest, street.key.encoder, name, thumbnail.pixels)
    await store.put_record("corridor", street.key.encoder, [name])
    other = (await connect(node, **MINE)).stream("corridor")
    for _ in range(20):
        result = await other.encode(capture(CORRIDOR))
        assert np.abs(result.array - encode(CORRIDOR)).max() < 5
    assert other.stats.broken == 1


async def test_deleted_features_are_encoded_again(connect: Connect, node: LocalNode) -> None:
    first, second = await connect(node, **MINE), await connect(node, **MINE)
    camera = first.stream("corridor")
    results = [await camera.encode(capture(scene)) for scene in SCENES]
    await first.close()
    for features in results:
        await second.forget(features.key.digest)
    assert (await watched(second.stream("corridor"), 1)).count("encoded") >= len(SCENES)


async def test_stream_works_without_a_node() -> None:
    async with Client(NOWHERE, **MINE) as cache:
        assert (await watched(cache.stream("corridor"))).count("reused") > len(SCENES)


def thumbnail(channels: int = 3) -> Thumbnail:
    return Thumbnail(np.full((channels, SIDE, SIDE), 128, np.uint8), ((1280, 720), 0.875))


def test_record_keeps_the_newest_entries_and_ignores_malformed_ones() -> None:
    pixels = np.zeros((3, SIDE, SIDE), np.uint8)
    names = [entry_name(KeyFrame(bytes([number]) * 32, thumbnail())) for number in range(2 * KEYS_MAX)]
    record = merge_records(dict.fromkeys(names[:3], pixels), dict.fromkeys(names, pixels))
    assert list(record) == names[:KEYS_MAX]
    assert [key.digest[0] for key in select_comparable(record, thumbnail())] == list(range(KEYS_MAX))
    assert select_comparable(record, thumbnail(channels=1)) == []
    nonsense: Any = {
        "": pixels, "a b": pixels, names[0][1:]: pixels, names[1]: "text", names[2]: pixels[:, :5],
        names[3]: pixels.astype(np.float32), names[4] + " ": pixels,
        names[5]: np.zeros((32, 32, 3), np.uint8),  # From an earlier release: too coarse to show small changes.
    }  # fmt: skip
    assert select_comparable(nonsense, thumbnail()) == []


class RecordStore:
    """Holds one stream's record and no thumbnails, and has a clock that the test sets."""

    def __init__(self) -> None:
        self.now_s = 0
        self.record: dict[str, str] = {}
        self.put_times_s: list[int] = []

    async def get_record(self, *_stream: object) -> dict[str, str]:
        return self.record

    async def put_record(self, _stream: str, _encoder: object, entries: list[str]) -> None:
        self.record = dict.fromkeys(entries, "")
        self.put_times_s.append(self.now_s)

    async def get_thumbnail(self, *_entry: object) -> None:
        return None

    async def put_thumbnail(self, *_entry: object) -> None:
        pass


async def list_publications(seconds: int, other_writes_at_s: int | None = None) -> list[int]:
    """Return when a stream writes its record, if it has a new key frame every 10 s."""
    store: Any = RecordStore()
    shared = SharedKeyFrames("door", store, lambda: store.now_s)
    key = FeatureKey(bytes(32), EncoderIdentity.declared("model", "1"))
    shared.switch_encoder(SimpleNamespace(key=key, converted_from=None))
    for now_s in range(0, seconds, 10):
        store.now_s = now_s
        if now_s == other_writes_at_s:
            store.record = {entry_name(KeyFrame(b"x" * 32, thumbnail())): "", **store.record}
        await shared.take_nearest(thumbnail(channels=1), 0)
        shared.add(now_s.to_bytes(32, "big"), thumbnail())
        shared.publish_if_due()
        for _ in range(10):  # The store never waits, so a publication takes only a few turns of the loop.
            await asyncio.sleep(0)
    return store.put_times_s


async def test_lone_device_updates_the_record_ever_less_often() -> None:
    assert await list_publications(1000) == [0, 20, 60, 140, 300, 600, 900]


async def test_updates_speed_up_when_another_device_writes_the_record() -> None:
    assert await list_publications(480, other_writes_at_s=400) == [0, 20, 60, 140, 300, 400, 420, 460]

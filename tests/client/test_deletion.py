"""Deletes and clears also cover links and thumbnails."""

import io

import numpy as np
import pytest
from edgecache import Refused

from tests.client.video.films import CORRIDOR
from tests.client.video.frame_reuse.helpers import MINE, capture
from tests.spies import watch

NAMED = {"encoder": "mine", "version": "1"}
FRAME, EARLIER = "ab" * 32, "cd" * 32
ONES = np.ones((2, 4), np.float32)


@pytest.mark.parametrize("target", [EARLIER, "name:door"])
@pytest.mark.parametrize("fill", [False, True])
async def test_link_misses_once_its_target_is_overwritten(connect, node, target, fill):
    cache = await connect(node, **NAMED)
    await cache.put(target, ONES, fill=fill)
    assert len(node.order.tombstones) == (0 if fill and target == EARLIER else 1)
    await cache.link(FRAME, target)
    assert await cache.get(FRAME, reuse=0.99) is not None
    await cache.put(target, -ONES)
    assert await cache.get(FRAME, reuse=0.99) is None


@pytest.mark.parametrize("scope", [{}, NAMED])
async def test_deleting_a_frame_deletes_its_link(connect, node, scope):
    cache = await connect(node, **NAMED)
    await cache.put(EARLIER, ONES)
    await cache.link(FRAME, EARLIER)
    await cache.link(other := "ef" * 32, EARLIER)
    assert await cache.forget(FRAME, **scope)
    assert await cache.get(FRAME, reuse=0.99) is None
    assert await cache.has(EARLIER)
    assert await cache.get(other, reuse=0.99) is not None


@pytest.mark.parametrize("scope", [{}, {"encoder": MINE["encoder"]}])
@pytest.mark.parametrize("is_published", [True, False])
async def test_deleting_a_frame_deletes_its_thumbnail(connect, node, scope, is_published):
    def has_pixels():
        return any(not isinstance(entry, str) for held in node.store.memory for entry in held.note().values())

    cache = await connect(node, **MINE)
    await cache.put(EARLIER, ONES, encoder="yours", version="1")
    stream = cache.stream("door")
    frame = await stream.encode(capture(CORRIDOR))
    await (stream.close() if is_published else stream._shared._publish_tasks.close())
    assert has_pixels() == is_published
    await cache.forget(frame.key.digest, **scope)
    await stream.close()
    assert not has_pixels()
    assert await cache.has(EARLIER, encoder="yours", version="1")


@pytest.mark.parametrize(
    ("flags", "typed", "status"), [([], "y\n", 0), (["--yes"], "", 0), ([], "no\n", 1), ([], "\n", 1), ([], "", 2)]
)
async def test_clear_needs_confirmation(run, connect, node, monkeypatch, flags, typed, status):
    cache = await connect(node, **NAMED)
    await cache.put(FRAME, ONES)
    await cache.put(FRAME, ONES, encoder="yours", version="1")
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    assert (await run("clear", "--encoder", "mine", *flags))[0] == status
    assert await cache.has(FRAME) == (status != 0)
    assert await cache.has(FRAME, encoder="yours", version="1")


async def test_clear_refuses_a_typo_a_namespace_and_a_list_of_images(run, connect, client, node):
    status, _, errors = await run("clear", "--encoder", "edgecache/tinny", "--yes")
    assert status == 1
    assert "did you mean edgecache/tiny" in errors
    with pytest.raises(Refused, match="namespace"):
        await (await connect(node, namespace="s" * 16)).clear("mine")
    assert (await client.post("/v1/invalidations", json={**NAMED, "digests": ["0" * 64], "clear": True})).status == 400
    assert not len(node.order.tombstones)


async def test_batch_follows_only_intact_links(connect, cluster, node, monkeypatch):
    writer = await connect(await cluster.add_peer(node), **NAMED)
    stale, overwritten, absent = "01" * 32, "02" * 32, "03" * 32
    for frame, target in (FRAME, EARLIER), (stale, overwritten):
        await writer.put(target, ONES)
        await writer.link(frame, target)
    await writer.put(overwritten, -ONES)
    cache = await connect(node, **NAMED)
    singles = watch(monkeypatch, node.reads, "get")
    found = await cache.get_many([FRAME, stale, absent, EARLIER], reuse=0.99)
    assert {digest: hit.reused_from for digest, hit in found.items()} == {FRAME: EARLIER, EARLIER: None}
    assert np.array_equal(found[FRAME].array, ONES)
    assert (found.unanswered, singles.called) == (frozenset(), False)
    assert list(await cache.get_many([FRAME, EARLIER], reuse=1.0)) == [EARLIER]

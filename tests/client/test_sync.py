"""Tests that `SyncClient` matches `Client` and works across threads and processes."""

from __future__ import annotations

import asyncio
import copy
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from aiohttp.test_utils import unused_port
from edgecache import Client, NoNodeAnswers, SyncClient
from edgecache.protocol.features import Source
from edgecache.protocol.keys import digest_of

from tests import forks

if TYPE_CHECKING:
    from tests.cluster import LocalNode
    from tests.fixtures import Serve

PHOTO = b"\xff\xd8\xff a photograph"
DIGEST = digest_of(PHOTO)
NOWHERE = f"http://127.0.0.1:{unused_port()}"
MINE: Any = {"encoder": "mine", "version": "1"}


def test_both_clients_have_the_same_signatures() -> None:
    for name, call in inspect.getmembers(Client, inspect.isfunction):
        if not name.startswith("_") or name == "__init__":
            blocking = str(inspect.signature(getattr(SyncClient, name)))
            assert str(inspect.signature(call)) == blocking.replace("-> 'Sync", "-> '"), name


async def test_both_clients_return_the_same_results(node: LocalNode, serve: Serve) -> None:
    url = str((await serve(node)).make_url("/"))

    def scenario() -> None:
        with SyncClient(url) as cache:
            encoded = cache.encode(PHOTO)
            assert encoded.source is Source.ENCODER
            fetched = cache.get(DIGEST)
            assert fetched is not None
            assert np.array_equal(fetched.array, encoded.array)
            assert list(cache.get_many([DIGEST.hex()])) == [DIGEST.hex()]
            assert cache.has(DIGEST)
            assert cache.put(DIGEST, encoded.array, **MINE) == 1
            assert cache.invalidate("mine", "2") == 1
            assert cache.forget(DIGEST)
            assert cache.get(DIGEST) is None
            assert cache.cluster()["node"]["name"] == "camera-1"
            assert cache.stats()["encodes"] == 1

    await asyncio.to_thread(scenario)


async def test_threads_can_share_a_client(node: LocalNode, serve: Serve) -> None:
    url = str((await serve(node)).make_url("/"))

    def scenario() -> list[Source]:
        with SyncClient(url) as cache, ThreadPoolExecutor(8) as threads:
            images = [PHOTO + bytes([number]) for number in range(8)]
            list(threads.map(cache.encode, images))
            return [features.source for features in threads.map(cache.encode, images)]

    assert await asyncio.to_thread(scenario) == [Source.MEMORY] * 8


def test_unreachable_cluster_raises_or_uses_local_encoder() -> None:
    with SyncClient(NOWHERE) as cache, pytest.raises(NoNodeAnswers):
        cache.get(DIGEST)
    with SyncClient(NOWHERE, encode=lambda image: np.ones((2, 3))) as cache:
        assert cache.encode(PHOTO).array.tolist() == [[1, 1, 1], [1, 1, 1]]


async def test_encoder_runs_on_the_callers_thread(tmp_path) -> None:
    threads = []

    def embed(image: Any) -> Any:
        threads.append(threading.current_thread())
        return np.ones((2, 3))

    (path := tmp_path / "photo.jpg").write_bytes(PHOTO)
    large = np.zeros((800, 800, 3), np.uint8)
    with SyncClient(NOWHERE, encode=embed, **MINE) as cache:  # This thread has a running loop, as in a notebook.
        for image in (PHOTO, path, large):
            cache.encode(image)
        cache.stream("door").encode(large)
        cache.similar(PHOTO, among=[])
    assert threads == [threading.current_thread()] * 5


@pytest.mark.parametrize("error", [KeyboardInterrupt, ZeroDivisionError])
def test_stream_recovers_from_an_exception_in_the_encoder(error) -> None:
    errors = [error]

    def embed(image: Any) -> Any:
        if errors:
            raise errors.pop()
        return np.ones((2, 3))

    frame = np.zeros((64, 64, 3), np.uint8)
    with SyncClient(NOWHERE, encode=embed, **MINE) as cache:
        with pytest.raises(error):
            cache.stream("door").encode(frame)
        assert cache.stream("door").encode(frame).shape == (2, 3)


def test_close_stops_the_background_thread() -> None:
    cache = SyncClient(NOWHERE)
    assert cache._runner._thread in threading.enumerate()
    cache.close()
    cache.close()
    assert cache._runner._thread not in threading.enumerate()
    with pytest.raises(RuntimeError, match="closed"):
        cache.get(DIGEST)


def test_close_cancels_other_threads_calls() -> None:
    started = threading.Event()

    async def forever(image: Any) -> Any:
        started.set()
        await asyncio.sleep(3600)

    cache = SyncClient(NOWHERE)
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(cache.encode, PHOTO, encode=forever)
        assert started.wait(10)
        cache.close()
        with pytest.raises(RuntimeError, match="closed by another thread"):
            waiting.result(10)


def test_call_from_async_encoder_raises_instead_of_deadlocking() -> None:
    with SyncClient(NOWHERE) as cache:

        async def request(image: Any) -> Any:
            with pytest.raises(RuntimeError, match="plain function"):
                cache.get(DIGEST)
            with pytest.raises(RuntimeError, match="cannot be closed"):
                cache.close()
            return np.ones((1, 2))

        assert cache.encode(PHOTO, encode=request).array.shape == (1, 2)


async def test_client_and_features_can_be_pickled(node: LocalNode, serve: Serve) -> None:
    url = str((await serve(node)).make_url("/"))

    def scenario() -> None:
        with SyncClient(url, **MINE) as cache:
            cache.put(DIGEST, np.ones((2, 3)))
            with copy.deepcopy(cache) as copied:  # This takes the same steps as pickling.
                found = copy.deepcopy(copied.get(DIGEST))
            assert (found.shape, str(found.key.encoder)) == ((2, 3), "mine@1")

    await asyncio.to_thread(scenario)


async def test_forked_child_opens_its_own_connections(node: LocalNode, serve: Serve) -> None:
    url = str((await serve(node)).make_url("/"))
    scenario = f"""
import os, signal
from edgecache import SyncClient
with SyncClient({url!r}) as cache:
    assert cache.encode({PHOTO!r}).array.shape[0] > 0
    if (child := os.fork()) == 0:
        signal.alarm(20)
        os._exit(0 if cache.has({DIGEST!r}) and cache.get({DIGEST!r}) is not None else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert cache.has({DIGEST!r})
"""
    child = await asyncio.create_subprocess_exec(forks.EDGECACHE.python, "-c", scenario)
    assert await child.wait() == 0


async def test_encode_many_uploads_each_frame_of_a_reused_buffer(node: LocalNode, serve: Serve) -> None:
    url, frame = str((await serve(node)).make_url("/")), bytearray(PHOTO)

    def frames():
        yield 7
        for frame[-1] in range(10):
            yield frame

    async with Client(url) as cache:
        results = [await cache.encode_many(frames())]
    with SyncClient(url) as blocking:
        results.append(await asyncio.to_thread(blocking.encode_many, frames()))
    for error, *hits in results:
        assert isinstance(error, ValueError)
        assert [hit.key.digest for hit in hits] == [digest_of(PHOTO[:-1] + bytes([n])) for n in range(10)]
    with SyncClient(NOWHERE) as blocking, pytest.raises(NoNodeAnswers):
        blocking.encode_many([PHOTO])

"""Resumable downloads over unreliable connections, on virtual time."""

from __future__ import annotations

import random

import pytest
from edgecache.common.objectstore import download as module
from edgecache.common.objectstore.base import ObjectStoreError
from edgecache.common.objectstore.download import download

from tests.common.objectstore.faulty import FaultyObjects

NAME = "features/a/b"
DATA = random.Random(1).randbytes(10_500)


@pytest.fixture(autouse=True)
def _no_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "INITIAL_BACKOFF_S", 0.0)


@pytest.fixture
async def objects() -> FaultyObjects:
    store = FaultyObjects()
    await store.put(NAME, DATA)
    store.calls.clear()
    return store


async def test_interrupted_download_resumes(objects: FaultyObjects) -> None:
    objects.breaks_after = [4000, 3000, 2000]
    assert await download(objects, NAME, bytes_max=1 << 20) == DATA
    assert objects.count("open") == 4  # 4000, 3000, 2000 and the remaining 1500 bytes.


async def test_interrupted_range_download_resumes(objects: FaultyObjects) -> None:
    objects.breaks_after = [1000, 1000]
    assert await download(objects, NAME, 2000, 7000, bytes_max=1 << 20) == DATA[2000:7000]


async def test_retries_continue_while_there_is_progress(objects: FaultyObjects) -> None:
    objects.breaks_after = [1000] * 10
    assert await download(objects, NAME, bytes_max=1 << 20) == DATA


async def test_download_fails_without_progress(objects: FaultyObjects) -> None:
    objects.breaks_after = [4000, 0, 0, 0]
    with pytest.raises(ObjectStoreError, match="connection reset"):
        await download(objects, NAME, bytes_max=1 << 20)
    assert objects.count("open") == 1 + module.ATTEMPTS_MAX - 1


async def test_stalled_download_times_out(objects: FaultyObjects, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "STALL_TIMEOUT_S", 0.01)
    objects.hangs = True
    with pytest.raises(ObjectStoreError, match=r"no data received for 0\.01 s"):
        await download(objects, NAME, bytes_max=1 << 20)
    assert objects.count("open") == module.ATTEMPTS_MAX


async def test_two_versions_of_an_object_are_never_mixed(objects: FaultyObjects) -> None:
    newer = random.Random(2).randbytes(8000)
    objects.breaks_after = [4000]
    original = objects.open

    async def open_then_change(*arguments: object) -> object:
        stream = await original(*arguments)  # type: ignore[arg-type]
        if objects.versions[NAME] == 1:
            await objects.put(NAME, newer)
        return stream

    objects.open = open_then_change  # type: ignore[method-assign, assignment]
    assert await download(objects, NAME, bytes_max=1 << 20) == newer


async def test_oversized_object_is_rejected(objects: FaultyObjects) -> None:
    with pytest.raises(ObjectStoreError, match="10500 bytes; the limit is 10000"):
        await download(objects, NAME, bytes_max=10_000)
    assert objects.count("open") == 1

"""Tests for encoding side by side, with a scripted encoder whose images wait for files instead of for time."""

import asyncio
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import pytest_asyncio
from edgecache.common import system
from edgecache.common.lane_handover import hand_over_with
from edgecache.common.transfer_progress import TransferProgress
from edgecache.encoder.worker import process, worker
from edgecache.encoder.worker.worker import EncoderWorker
from edgecache.protocol.errors import DeadlyImage, UndecodableImage
from edgecache.protocol.noted_arrays import get_note

from tests import forks
from tests.cluster import wait_until

ENCODER = """
import os, pathlib, time
import numpy as np
from edgecache.encoder.allotment import count_down_layers, limit_threads, raise_if_canceled, report_progress
from edgecache.protocol.noted_arrays import ANY_TOKENS, attach_note
from edgecache.protocol.errors import UndecodableImage
from edgecache.protocol.keys import EncoderIdentity

def note(name):
    pathlib.Path(name).touch()

class Encoder:
    identity, shape, is_thread_safe = EncoderIdentity.declared("lanes", "1"), (1, 2), True

    def encode_batch(self, images):
        (image,) = images
        action, name = image.decode().split()
        note(f"{name}.started")
        if action == "finish":
            count_down_layers(2)()
        while action in ("hold", "deaf", "finish") and not os.path.exists(f"{name}.released"):
            if action == "hold":
                raise_if_canceled()
            time.sleep(0.002)
        if action == "abort":
            os.abort()
        if action == "raise":
            raise MemoryError
        if action == "bad":
            return [UndecodableImage("bad, as ordered")]
        return [np.array([[len(name), limit_threads(99)]], np.float32)]

class Tiled(Encoder):
    shape = (ANY_TOKENS, 2)

    def encode_batch(self, images):
        (image,) = images
        super().encode_batch([image + b"-first"])
        report_progress()
        super().encode_batch([image + b"-second"])
        return [attach_note(np.ones((len(image), 2), np.float32), {"grid": image.decode()})]
"""


@pytest.fixture(autouse=True)
def _module(tmp_path, monkeypatch):
    (tmp_path / "lanes.py").write_text(ENCODER)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", forks.EDGECACHE.python)


@pytest_asyncio.fixture
async def encoder():
    encoder = EncoderWorker("module:lanes:Encoder", threads=2)
    await encoder.encode(b"pass first")
    yield encoder
    await encoder.close()


def has_started(name):
    return Path(f"{name}.started").exists()


def release(name):
    Path(f"{name}.released").touch()


async def hold(encoder, name, action="hold"):
    """Return the task of an image that occupies a lane until it is released."""
    task = asyncio.create_task(encoder.encode(f"{action} {name}".encode()))
    await wait_until(lambda: has_started(name))
    return task


async def test_images_overtake_a_slow_one_and_get_their_own_results(encoder):
    slow = await hold(encoder, "slow")
    results = await asyncio.gather(*(encoder.encode(b"pass " + b"x" * length) for length in range(1, 10)))
    assert [result.tolist() for result in results] == [[[length, 1]] for length in range(1, 10)]
    with pytest.raises(UndecodableImage):
        await encoder.encode(b"bad file")
    release("slow")
    assert (await slow).tolist() == [[4, 2]]  # It is alone by now, so it has both threads.


@pytest.mark.parametrize(("cpus", "threads", "expected"), [(1, None, 1), (2, None, 2), (16, None, 4), (2, 6, 6)])
async def test_lone_image_gets_all_cores_up_to_four_unless_told_otherwise(monkeypatch, cpus, threads, expected):
    monkeypatch.setattr(system, "cpu_count", lambda: cpus)
    encoder = EncoderWorker("module:lanes:Encoder", threads=threads)
    try:
        assert (await encoder.encode(b"pass lone"))[0, 1] == expected
    finally:
        await encoder.close()


@pytest.mark.parametrize(("bytes_max", "names"), [(worker.BATCH_BYTES_MAX, "ab"), (6, "a")])
async def test_images_beyond_the_threads_or_the_byte_limit_stay_queued(encoder, monkeypatch, bytes_max, names):
    monkeypatch.setattr(worker, "BATCH_BYTES_MAX", bytes_max)
    held = [await hold(encoder, name) for name in names]
    queued = asyncio.create_task(encoder.encode(b"pass queued"))
    await asyncio.sleep(0)
    queued.cancel()
    for name in names:
        release(name)
    await asyncio.gather(*held)
    await encoder.encode(b"pass last")
    assert not has_started("queued")


async def test_next_image_reaches_the_worker_before_its_lane_is_free(encoder, monkeypatch):
    neighbor, handed_over = await hold(encoder, "neighbor"), asyncio.Event()
    with hand_over_with(handed_over.set):
        finishing = await hold(encoder, "finishing", "finish")
    await handed_over.wait()
    sends = Mock(side_effect=process.WorkerProcess.send)
    monkeypatch.setattr(process.WorkerProcess, "send", lambda *arguments: sends(*arguments))
    later = [asyncio.create_task(encoder.encode(image)) for image in (b"pass next", b"pass third")]
    await asyncio.sleep(0)
    assert (sends.call_count, has_started("next")) == (1, False)
    release("finishing")
    release("neighbor")
    assert [result[0, 0] for result in await asyncio.gather(neighbor, finishing, *later)] == [8, 9, 4, 5]


async def test_abandoned_image_frees_its_lane_and_spares_its_neighbor(encoder):
    abandoned, neighbor = await hold(encoder, "abandoned"), await hold(encoder, "neighbor")
    abandoned.cancel()
    assert (await encoder.encode(b"pass next"))[0, 0] == 4
    release("neighbor")
    assert (await neighbor)[0, 0] == 8


@pytest.mark.parametrize("action", ["abort", "raise"])
async def test_crash_rejects_only_the_image_that_caused_it(encoder, action):
    neighbor = await hold(encoder, "neighbor")
    process_id = encoder.process_id
    deadly = asyncio.create_task(encoder.encode(f"{action} deadly".encode()))
    await wait_until(lambda: encoder.process_id != process_id)
    others = [asyncio.create_task(encoder.encode(b"pass " + b"x" * length)) for length in range(1, 6)]
    release("neighbor")
    with pytest.raises(DeadlyImage):
        await deadly
    assert [result[0, 0] for result in await asyncio.gather(neighbor, *others)] == [8, 1, 2, 3, 4, 5]


async def test_responses_to_other_images_do_not_extend_the_timeout(monkeypatch):
    started = await process.WorkerProcess.spawn("module:lanes:Encoder", 2)
    try:
        await started.load()
        started.send([b"deaf hung"])
        quick = started.send([b"pass quick"])
        assert (await started.receive())[0] == quick
        loop = asyncio.get_running_loop()
        clock = loop.time
        monkeypatch.setattr(loop, "time", lambda: clock() + process.ENCODE_TIMEOUT_S)
        with pytest.raises(process.WorkerFailed, match="did not respond"):
            await started.receive()
    finally:
        await started.kill()


async def test_each_tiled_image_has_its_own_length_and_note():
    encoder = EncoderWorker("module:lanes:Tiled", threads=2)
    try:
        results = await asyncio.gather(encoder.encode(b"pass a"), encoder.encode(b"pass long"))
    finally:
        await encoder.close()
    assert [(len(each), get_note(each)) for each in results] == [(6, {"grid": "pass a"}), (9, {"grid": "pass long"})]


async def test_progress_reaches_the_caller_and_restarts_the_timeout(monkeypatch):
    encoder = EncoderWorker("module:lanes:Tiled", threads=2)
    loop, progress = asyncio.get_running_loop(), TransferProgress()
    clock, skipped_s = loop.time, 0.0
    monkeypatch.setattr(loop, "time", lambda: clock() + skipped_s)
    try:
        with progress.collect():
            tiled = asyncio.create_task(encoder.encode(b"hold tiled"))
        await wait_until(lambda: has_started("tiled-first"))
        process_id = encoder.process_id
        skipped_s += 0.6 * process.ENCODE_TIMEOUT_S
        release("tiled-first")
        await wait_until(lambda: progress.last_at() > clock())
        skipped_s += 0.6 * process.ENCODE_TIMEOUT_S
        release("tiled-second")
        assert len(await tiled) == 10
        assert encoder.process_id == process_id
    finally:
        await encoder.close()

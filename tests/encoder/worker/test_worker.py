"""Tests for request handling and crash recovery in `EncoderWorker`.

Most tests use a scripted encoder that treats each image as a command. It needs no torch and fails on demand. Workers
are forks unless a test asks for `new_interpreters`.
"""

from __future__ import annotations

import asyncio
import io
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import pytest_asyncio
from edgecache.compat import aio
from edgecache.encoder.worker import batching, process, quarantine, restart_limiter, worker
from edgecache.encoder.worker.worker import EncoderWorker
from edgecache.protocol.errors import DeadlyImage, EncoderUnavailable, ImageTooLarge, InvalidValue, UndecodableImage
from PIL import Image

from tests import forks
from tests.cluster import wait_until

INTERPRETER = sys.executable

SCRIPTED_ENCODER = """
import os, pathlib, signal, time
import numpy as np
from edgecache.protocol.errors import UndecodableImage
from edgecache.protocol.keys import EncoderIdentity

def mask_cancel_signal(how):
    signal.pthread_sigmask(how, [signal.SIGUSR1])

class Encoder:
    identity = EncoderIdentity.declared("scripted", "1")
    shape = (2, 3)

    def encode_batch(self, images):
        pathlib.Path("batches").open("a").write(f"{len(images)}\\n")
        return [self.encode(image.decode()) for image in images]

    def encode(self, command):
        match command.split():
            case ["pid"]: return np.full(self.shape, os.getpid(), np.float32)
            case ["threads"]: return np.full(self.shape, int(os.environ["OMP_NUM_THREADS"]), np.float32)
            case ["passive"]: return np.full(self.shape, os.environ["OMP_WAIT_POLICY"] == "PASSIVE", np.float32)
            case ["sleep", seconds]: time.sleep(float(seconds))
            case ["deaf", seconds]: mask_cancel_signal(signal.SIG_BLOCK); time.sleep(float(seconds))
            case ["hear"]: mask_cancel_signal(signal.SIG_UNBLOCK)
            case ["bad"]: return UndecodableImage("bad, as ordered")
            case ["print"]: print("to standard output"); os.write(1, b"and to its descriptor")
            case ["raise"]: raise RuntimeError("raised,\\nas ordered")
            case ["memory"]: raise MemoryError
            case ["exit"]: os._exit(7)
            case ["abort", *_]: os.abort()
            case ["once", name]:
                if not pathlib.Path(name).exists():
                    pathlib.Path(name).touch()
                    os.kill(os.getpid(), signal.SIGKILL)
            case ["nan"]: return np.full(self.shape, np.nan, np.float32)
            case ["shape"]: return np.zeros((3, 2), np.float32)
            case ["double"]: return np.zeros(self.shape, np.float64)
        return np.full(self.shape, len(command), np.float32)

def make_after_downloading():
    from edgecache.encoder.hub.download_progress import ProgressReporter
    ProgressReporter(9_000_000).report(2_000_000)
    time.sleep(60)

def make_after_waiting():
    from edgecache.encoder.hub.download_progress import report_wait
    report_wait("retrying in 25 s")
    time.sleep(60)

def make_after_hashing():
    from edgecache.encoder.hub.model_files import hash_file
    Encoder.identity = EncoderIdentity("hashed", "1", hash_file(pathlib.Path(os.__file__)))
    return Encoder()

def make_after_failing():
    count = pathlib.Path("failures")
    count.open("a").write(".")
    raise RuntimeError("factory failed")
"""


@pytest.fixture(autouse=True)
def _module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "scripted.py").write_text(SCRIPTED_ENCODER)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", forks.EDGECACHE.python)


@pytest.fixture
def new_interpreters(_module: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests of the worker's process, signals or environment. A launcher stands between a node and a fork."""
    monkeypatch.setattr(sys, "executable", INTERPRETER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)


@pytest_asyncio.fixture
async def scripted() -> AsyncIterator[EncoderWorker]:
    encoder = EncoderWorker("module:scripted:Encoder")
    yield encoder
    await encoder.close()


async def pid_of(encoder: EncoderWorker) -> int:
    return int((await encoder.encode(b"pid"))[0, 0])


def batch_sizes() -> list[int]:
    """Return the size of each batch that the encoder received."""
    return [int(line) for line in Path("batches").read_text().split()]


def is_running(pid: int) -> bool:
    with suppress(ProcessLookupError):
        os.kill(pid, 0)
        return True
    return False


async def test_bundled_encoder_encodes_photograph(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", INTERPRETER)  # It starts the fork server.
    monkeypatch.setattr(sys, "executable", forks.TORCH.python)
    file = io.BytesIO()
    Image.new("RGB", (64, 48), (200, 100, 50)).save(file, "JPEG")
    encoder = EncoderWorker("edgecache/tiny", threads=1)
    try:
        assert encoder.known is not None
        await encoder.start()
        assert encoder.process_id is None  # The model loads in the background.
        first, error, second = await asyncio.gather(
            encoder.encode(file.getvalue()),
            encoder.encode(b"junk"),
            encoder.encode(file.getvalue()),
            return_exceptions=True,
        )
        assert isinstance(first, np.ndarray)
        assert (first.shape, first.dtype.name, first.flags.writeable) == ((64, 192), "float32", False)
        assert np.array_equal(first, np.asarray(second))
        assert isinstance(error, UndecodableImage)
    finally:
        await encoder.close()


async def test_custom_encoder_is_described_after_loading(scripted: EncoderWorker) -> None:
    assert scripted.known is None
    description = await scripted.describe()
    assert (str(description.identity), description.shape) == ("scripted@1", (2, 3))
    assert scripted.known == description
    assert (await scripted.encode(b"image")).tolist() == [[5.0] * 3] * 2


async def test_queued_images_are_batched_in_order(scripted: EncoderWorker) -> None:
    await scripted.encode(b"warm up")
    busy = asyncio.create_task(scripted.encode(b"sleep 0.5"))
    await asyncio.sleep(0.05)
    results = await asyncio.gather(*(scripted.encode(b"x" * length) for length in range(1, 20)))
    await busy
    assert [int(result[0, 0]) for result in results] == list(range(1, 20))
    assert batch_sizes() == [1, 1, 4, 8, 7]  # The batch size halves after a call that takes at least twice the target.


async def test_invalid_image_fails_only_its_request(scripted: EncoderWorker) -> None:
    pid = await pid_of(scripted)
    with pytest.raises(UndecodableImage, match="bad, as ordered"):
        await scripted.encode(b"bad")
    assert await pid_of(scripted) == pid


@pytest.mark.slow
@pytest.mark.usefixtures("new_interpreters")
async def test_requests_survive_worker_kill(scripted: EncoderWorker) -> None:
    pid = await pid_of(scripted)
    encoding = asyncio.create_task(scripted.encode(b"sleep 0.5"))
    await asyncio.sleep(0.1)
    waiting = asyncio.create_task(scripted.encode(b"waits"))
    await asyncio.sleep(0.1)
    os.kill(pid, signal.SIGKILL)
    assert (await waiting)[0, 0] == 5
    assert (await encoding)[0, 0] == 9
    assert await pid_of(scripted) != pid
    assert not is_running(pid)


async def test_only_crashing_image_is_rejected(
    scripted: EncoderWorker,
) -> None:
    await scripted.encode(b"warm up")
    busy = asyncio.create_task(scripted.encode(b"sleep 0.2"))
    await asyncio.sleep(0.05)
    commands = [b"one", b"abort", b"three", b"four and", b"five", b"sixth"]
    results = await asyncio.gather(*map(scripted.encode, commands), return_exceptions=True)  # One batch.
    await busy
    assert isinstance(results.pop(1), DeadlyImage)
    assert [int(result[0, 0]) for result in results if isinstance(result, np.ndarray)] == [3, 5, 8, 4, 5]

    pid = await pid_of(scripted)
    for _ in range(20):
        with pytest.raises(
            DeadlyImage, match=r"image of 5 bytes crashes the encoder worker.*, so it is refused for 10 min"
        ):
            await scripted.encode(b"abort")
    assert await pid_of(scripted) == pid


async def test_unrelated_crash_rejects_no_image(scripted: EncoderWorker) -> None:
    assert (await scripted.encode(b"once killed"))[0, 0] == 11
    assert (await scripted.encode(b"once killed"))[0, 0] == 11


@pytest.mark.slow
async def test_always_crashing_encoder_is_unavailable(scripted: EncoderWorker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restart_limiter, "LOAD_BURST", 100)
    monkeypatch.setattr(worker, "BACKOFF_FIRST_S", 0.1)
    errors: list[type] = []
    for number in range(4):
        try:
            await scripted.encode(b"abort %d" % number)
        except (DeadlyImage, EncoderUnavailable) as error:
            errors.append(type(error))
    assert errors == [DeadlyImage, DeadlyImage, EncoderUnavailable, EncoderUnavailable]
    assert (await scripted.encode(b"at last"))[0, 0] == 7
    with pytest.raises(DeadlyImage):
        await scripted.encode(b"abort 3")


@pytest.mark.usefixtures("new_interpreters")
async def test_a_process_killed_while_idle_is_replaced_unnoticed(scripted: EncoderWorker) -> None:
    pid = await pid_of(scripted)
    os.kill(pid, signal.SIGKILL)
    await asyncio.sleep(0.2)
    assert await pid_of(scripted) != pid


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "reason"),
    [(b"raise", r"raised,\\nas ordered"), (b"memory", "MemoryError"), (b"exit", "exit status 7")],
)
async def test_failed_worker_reports_reason_and_restarts(scripted: EncoderWorker, command: bytes, reason: str) -> None:
    pid = await pid_of(scripted)
    with pytest.raises(DeadlyImage, match=reason):
        await scripted.encode(command)
    assert await pid_of(scripted) != pid


async def test_features_that_are_not_finite_are_never_returned(scripted: EncoderWorker) -> None:
    with pytest.raises(EncoderUnavailable, match="not finite"):
        await scripted.encode(b"nan")
    assert (await scripted.encode(b"fine"))[0, 0] == 4


@pytest.mark.parametrize("command", [b"shape", b"double"])
async def test_wrong_feature_shape_is_a_permanent_failure(scripted: EncoderWorker, command: bytes) -> None:
    with pytest.raises(EncoderUnavailable, match=r"expected \(2, 3\) and float32"):
        await scripted.encode(command)
    with pytest.raises(EncoderUnavailable, match=r"expected \(2, 3\) and float32"):
        await scripted.encode(b"fine")


async def test_repeated_failures_back_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "BACKOFF_FIRST_S", 0.6)
    encoder = EncoderWorker("module:scripted:make_after_failing")
    try:
        with pytest.raises(EncoderUnavailable, match="factory failed"):
            await encoder.encode(b"image")
        with pytest.raises(EncoderUnavailable, match="factory failed"):
            await encoder.describe()
        with pytest.raises(EncoderUnavailable, match="factory failed") as failed:
            encoder.encode(b"image").send(None)  # It fails before it would wait for anything.
        assert failed.value.retry_after_s >= 0.6
        assert Path("failures").stat().st_size == 2  # noqa: ASYNC240
    finally:
        await encoder.close()


async def test_permanent_failure_is_not_retried() -> None:
    encoder = EncoderWorker("module:no_such_module:make")
    try:
        for _ in range(2):
            with pytest.raises(EncoderUnavailable, match="No module named 'no_such_module'"):
                await encoder.describe()
    finally:
        await encoder.close()


def test_invalid_spec_and_thread_count_fail_immediately() -> None:
    with pytest.raises(InvalidValue, match="expected dinov2-small, siglip-base, siglip2-base, edgecache/tiny"):
        EncoderWorker("tensorrt:model.plan")
    with pytest.raises(InvalidValue, match="0 encoder threads, at least 1"):
        EncoderWorker("edgecache/tiny", threads=0)


async def test_changed_weights_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    encoder = EncoderWorker("module:scripted:Encoder")
    encoder.known = EncoderWorker("edgecache/tiny").known
    try:
        with pytest.raises(EncoderUnavailable, match="weights have changed"):
            await encoder.encode(b"image")
    finally:
        await encoder.close()


@pytest.mark.usefixtures("new_interpreters")
async def test_a_worker_that_hangs_is_killed(monkeypatch: pytest.MonkeyPatch, scripted: EncoderWorker) -> None:
    pid = await pid_of(scripted)
    monkeypatch.setattr(process, "ENCODE_TIMEOUT_S", 0.2)
    with pytest.raises(DeadlyImage, match=r"did not respond within 0\.2 s"):
        await scripted.encode(b"sleep 60")
    assert not is_running(pid)


async def test_the_queue_is_bounded(monkeypatch: pytest.MonkeyPatch, scripted: EncoderWorker) -> None:
    monkeypatch.setattr(worker, "WAITING_IMAGES_MAX", 3)
    monkeypatch.setattr(worker, "WAITING_BYTES_MAX", 100)
    await scripted.start()  # The queue is not drained until the encoder has loaded.
    callers = [asyncio.create_task(scripted.encode(b"x" * 30)) for _ in range(2)]
    await asyncio.sleep(0)
    with pytest.raises(
        EncoderUnavailable, match="2 images of 60 bytes are queued for the encoder; the limit is 3 images or 100"
    ):
        await scripted.encode(b"x" * 50)
    callers.append(asyncio.create_task(scripted.encode(b"x")))
    await asyncio.sleep(0)
    with pytest.raises(EncoderUnavailable, match="3 images of 61 bytes"):
        await scripted.encode(b"x")
    with pytest.raises(ImageTooLarge, match="image of 101 bytes, at most 100"):
        await scripted.encode(b"x" * 101)
    assert [int((await caller)[0, 0]) for caller in callers] == [30, 30, 1]


async def test_canceled_requests_leave_queue(scripted: EncoderWorker) -> None:
    await scripted.encode(b"warm up")
    busy = asyncio.create_task(scripted.encode(b"sleep 0.5"))
    await asyncio.sleep(0.05)
    abandoned = [asyncio.create_task(scripted.encode(b"leaves")) for _ in range(worker.WAITING_IMAGES_MAX)]
    await asyncio.sleep(0.01)
    for caller in abandoned:
        caller.cancel()
    await asyncio.sleep(0)
    assert (await scripted.encode(b"stays"))[0, 0] == 5
    await busy
    assert batch_sizes() == [1, 1, 1]


async def test_cancellation_does_not_affect_other_requests(scripted: EncoderWorker) -> None:
    pid = await pid_of(scripted)
    with pytest.raises(TimeoutError):
        async with aio.timeout(0.1):
            await scripted.encode(b"sleep 0.5")
    assert await pid_of(scripted) == pid


@pytest.mark.slow
@pytest.mark.usefixtures("new_interpreters")
async def test_abandoned_batch_is_canceled_promptly(scripted: EncoderWorker) -> None:
    pid = await pid_of(scripted)
    await scripted.encode(b"sleep 0.5")
    for command in (b"sleep 60", b"sleep 50"):
        with pytest.raises(TimeoutError):
            async with aio.timeout(0.1):
                await scripted.encode(command)
        assert not scripted.is_finishing
        async with aio.timeout(5):
            await scripted.encode(b"sleep 0.5")
    assert await pid_of(scripted) == pid


async def test_batch_continues_while_any_caller_waits(scripted: EncoderWorker) -> None:
    await scripted.encode(b"warm up")
    busy = asyncio.create_task(scripted.encode(b"sleep 0.2"))
    await asyncio.sleep(0.05)
    cancelled, remaining = (asyncio.create_task(scripted.encode(b"sleep 0.2")) for _ in range(2))  # One batch.
    await busy
    await asyncio.sleep(0.05)
    cancelled.cancel()
    assert (await remaining)[0, 0] == 9
    assert batch_sizes() == [1, 1, 2]


@pytest.mark.slow
@pytest.mark.usefixtures("new_interpreters")
async def test_slow_cancellation_is_detected(scripted: EncoderWorker) -> None:
    await scripted.encode(b"warm up")
    for _ in range(2):
        abandoned = asyncio.create_task(scripted.encode(b"deaf 1"))
        await asyncio.sleep(0.3)
        abandoned.cancel()
        await asyncio.sleep(0.05)
        is_finishing = scripted.is_finishing
        assert (await scripted.encode(b"hear"))[0, 0] == 4  # The late signal interrupts this call, so it is retried.
        assert not scripted.is_finishing
    assert is_finishing


@pytest.mark.usefixtures("new_interpreters")
async def test_encoder_stdout_does_not_corrupt_frames(scripted: EncoderWorker) -> None:
    assert (await scripted.encode(b"print"))[0, 0] == 5
    assert (await scripted.encode(b"fine"))[0, 0] == 4


@pytest.mark.usefixtures("new_interpreters")
async def test_threads_are_bounded_and_do_not_spin() -> None:
    encoder = EncoderWorker("module:scripted:Encoder", threads=3)
    try:
        assert (await encoder.encode(b"threads"))[0, 0] == 3
        assert (await encoder.encode(b"passive"))[0, 0] == 1
    finally:
        await encoder.close()


@pytest.mark.usefixtures("new_interpreters")
async def test_close_stops_worker_and_fails_pending_requests(scripted: EncoderWorker) -> None:
    pid = await pid_of(scripted)
    callers = [asyncio.create_task(scripted.encode(command)) for command in (b"sleep 60", b"waits")]
    await asyncio.sleep(0.1)
    await scripted.close()
    await scripted.close()
    for caller in callers:
        with pytest.raises(EncoderUnavailable, match="closed"):
            await caller
    with pytest.raises(EncoderUnavailable, match="closed"):
        await scripted.encode(b"late")
    assert not is_running(pid)


@pytest.mark.parametrize(("step", "state"), [("downloading", "2 of 9 MB"), ("waiting", "retrying in 25 s")])
async def test_download_is_shown_in_the_status(step: str, state: str) -> None:
    encoder = EncoderWorker(f"module:scripted:make_after_{step}")
    try:
        await encoder.start()
        async with aio.timeout(30):
            while encoder.status["state"] != f"downloading, {state}":  # noqa: ASYNC110
                await asyncio.sleep(0.005)
    finally:
        await encoder.close()


@pytest.mark.usefixtures("new_interpreters")
async def test_close_during_load() -> None:
    encoder = EncoderWorker("module:scripted:Encoder")
    caller = asyncio.create_task(encoder.encode(b"image"))
    await asyncio.sleep(0)
    await encoder.close()
    with pytest.raises(EncoderUnavailable, match="closed"):
        await caller


@pytest.mark.usefixtures("new_interpreters")
async def test_starts_without_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    started = await process.WorkerProcess.spawn("module:scripted:Encoder", 1)
    try:
        assert (await started.load()).shape == (2, 3)
    finally:
        await started.kill()


@pytest.mark.usefixtures("new_interpreters")
async def test_ctrl_c_does_not_reach_worker(scripted: EncoderWorker) -> None:
    pid = await pid_of(scripted)
    assert os.getpgid(pid) != os.getpgid(0)


@pytest.mark.usefixtures("new_interpreters")
async def test_idle_worker_exits_and_the_next_request_reloads_it() -> None:
    encoder = EncoderWorker("module:scripted:Encoder", idle_s=0.01)
    try:
        await encoder.encode(b"sleep 0.05")  # A busy worker is not idle.
        for _ in range(2):
            pid = await pid_of(encoder)
            while encoder.status["state"] != "unloaded":  # noqa: ASYNC110
                await asyncio.sleep(0.005)
            assert (await encoder.describe()).shape == (2, 3)
            assert not is_running(pid)
            assert encoder.process_id is None
    finally:
        await encoder.close()


async def test_request_that_arrives_during_unloading_is_served() -> None:
    encoder = EncoderWorker("module:scripted:Encoder", idle_s=0)
    try:
        first = await pid_of(encoder)
        while encoder.process_id is not None:  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert await pid_of(encoder) != first
    finally:
        await encoder.close()


@pytest.mark.slow
@pytest.mark.usefixtures("new_interpreters")
async def test_on_demand_worker_stays_loaded_only_for_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "DESCRIBED_IDLE_S", 0)
    encoder = EncoderWorker("module:scripted:Encoder", is_on_demand=True)
    try:
        assert (await encoder.describe()).shape == (2, 3)
        await wait_until(lambda: encoder.status["state"] == "unloaded")
        busy = asyncio.ensure_future(encoder.encode(b"sleep 0.05"))
        await wait_until(Path("batches").exists)
        encoder.unload()
        await busy
        pid = await pid_of(encoder)
        await wait_until(lambda: encoder.idle_for_s > 0)
        encoder.unload()
        await wait_until(lambda: encoder.status["state"] == "unloaded")
        assert (is_running(pid), encoder.idle_for_s) == (False, 0)
        os.kill(await pid_of(encoder), signal.SIGKILL)  # As the OOM killer would. Reloading would only repeat that.
        await wait_until(lambda: encoder.status["state"] == "unloaded")
        assert (await encoder.encode(b"fine"))[0, 0] == 4
    finally:
        await encoder.close()


async def test_workers_share_file_digests_until_one_crashes() -> None:
    digests: dict[str, str] = {}
    first, second = (EncoderWorker("module:scripted:make_after_hashing", digests=digests) for _ in range(2))
    try:
        genuine = (await first.describe()).identity.fingerprint
        (state,) = digests
        digests[state] = "00" * 32  # Shows that the next worker does not read the file.
        assert (await second.describe()).identity.fingerprint == bytes(32)
        await first.encode(b"once crashed")
        assert digests == {state: genuine.hex()}
    finally:
        await asyncio.gather(first.close(), second.close())


@pytest.mark.slow
@pytest.mark.parametrize("is_on_demand", [False, True])
@pytest.mark.parametrize(
    ("owner", "name", "command"),
    [
        (process.WorkerProcess, "spawn", b"a"),
        (process.WorkerProcess, "send", b"a"),
        (batching.Batcher, "record_latency", b"a"),
        (quarantine.Quarantine, "record_crash", b"exit"),
    ],
)
async def test_supervisor_reports_its_error_and_recovers(monkeypatch, caplog, owner, name, command, is_on_demand):
    monkeypatch.setattr(worker, "INTERNAL_ERROR_DELAY_S", 0.01)

    async def request():
        with pytest.raises(EncoderUnavailable, match="a bug"):
            await encoder.encode(command)
        return encoder.status["state"]

    encoder = EncoderWorker("module:scripted:Encoder", is_on_demand=is_on_demand)
    try:
        with patch.object(owner, name, side_effect=RuntimeError("a bug")):
            states = await asyncio.gather(*(request() for _ in range(worker.BATCH_IMAGES_MAX + 1)))
        assert set(states) == {"failed: encoder module:scripted:Encoder: internal error: RuntimeError('a bug')"}
        assert "RuntimeError: a bug" in caplog.text
        await wait_until(lambda: not encoder.status["state"].startswith("failed"))
        assert (await encoder.encode(b"abc"))[0, 0] == 3
    finally:
        await encoder.close()


async def test_worker_recovers_after_more_failures_than_a_float_can_double(scripted, monkeypatch, caplog):
    monkeypatch.setattr(worker, "BACKOFF_MAX_S", 0.0)
    with patch.object(process.WorkerProcess, "spawn", side_effect=process.WorkerFailed("no memory")) as spawn:
        await scripted.start()
        await wait_until(lambda: spawn.call_count > 1100)
    assert "internal error" not in caplog.text
    assert (await scripted.encode(b"abc"))[0, 0] == 3


async def test_failed_import_after_a_crash_is_retried(scripted, monkeypatch, tmp_path):
    monkeypatch.setattr(worker, "BACKOFF_FIRST_S", 0.01)
    await scripted.describe()
    (path := tmp_path / "scripted.py").write_text("raise ImportError('failed to map segment')")
    with pytest.raises(EncoderUnavailable, match="failed to map segment"):
        await scripted.encode(b"exit")
    path.write_text(SCRIPTED_ENCODER)
    await wait_until(lambda: scripted.status["state"] == "ready")
    assert (await scripted.encode(b"abc"))[0, 0] == 3

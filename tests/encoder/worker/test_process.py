"""However a worker dies, its handle reports `WorkerFailed` and can be cleaned up, on asyncio and on uvloop."""

import asyncio
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from edgecache.compat import aio
from edgecache.encoder.worker import process
from edgecache.encoder.worker.process import WorkerFailed, WorkerProcess

TIMEOUT_S = 20.0

# The child inherits the worker's pipes, as the members of a process pool do.
LEAVES_A_CHILD = """
import os, time
if (child := os.fork()) == 0:
    time.sleep(100)
    os._exit(0)
if {leaves_group}:
    os.setpgid(child, child)
with open("child", "w") as file:
    file.write(str(child))
os._exit(7)
"""


@pytest.fixture(params=["asyncio", "uvloop"])
def run(request, monkeypatch, tmp_path):
    """A function that runs the coroutine function `check` with the handle of a process that executes `script`."""
    monkeypatch.chdir(tmp_path)

    async def main(script, check):
        monkeypatch.setattr(process, "python_command", lambda *_: [sys.executable, "-S", "-c", script])
        async with aio.timeout(TIMEOUT_S):
            worker = await WorkerProcess.spawn("unused", 1)
            await check(worker)
            await worker.kill()

    with aio.Runner(loop_factory=pytest.importorskip(request.param).new_event_loop) as runner:
        yield lambda script, check: runner.run(main(script, check))


@pytest.mark.parametrize("lanes", [0, 2])
def test_request_to_a_dead_worker_fails_in_receive(run, lanes):
    async def check(worker):
        worker.lanes = lanes
        for _ in range(3):  # The loop closes the pipe no later than after the first write that fails.
            worker.cancel(worker.send([b"an image", b"another"]))
            with pytest.raises(WorkerFailed, match="the worker exited"):
                await worker.receive()

    run("pass", check)


@pytest.mark.parametrize("leaves_group", [False, True])
def test_exit_is_noticed_although_a_child_holds_the_pipes(run, monkeypatch, leaves_group):
    monkeypatch.setattr(process, "EXIT_TIMEOUT_S", 0.01 if leaves_group else 2 * TIMEOUT_S)

    async def check(worker):
        worker.send([b"an image"])
        with pytest.raises(WorkerFailed, match="exit status 7"):
            await worker.receive()

    try:
        run(LEAVES_A_CHILD.format(leaves_group=leaves_group), check)
    finally:
        with suppress(ProcessLookupError):
            os.kill(int(Path("child").read_text()), signal.SIGKILL)


def test_exit_is_noticed_although_a_large_response_is_unread(run):
    async def check(worker):
        with pytest.raises(WorkerFailed, match="exit status 0"):
            await worker.wait_for(asyncio.Event())

    run(f"import os; os.write(1, bytes({2 * process.LOG_LINE_BYTES_MAX + 1}))", check)

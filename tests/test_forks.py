"""A fork behaves like a new interpreter, or tests that use one could pass for the wrong reason."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests import forks
from tests.system.nodes import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux uses the fork server")

WAITS = "import os, time; print(os.getpid(), flush=True); time.sleep(100)"


def test_fork_gives_the_same_result_as_a_new_interpreter(tmp_path):
    program = (
        "import atexit, os, sys; atexit.register(print, 'exiting', file=sys.stderr);"
        "print(__name__, sys.argv, os.getcwd(), os.environ['GREETING'], input()); sys.exit(3)"
    )
    options = {"input": b"text", "cwd": tmp_path, "env": os.environ | {"GREETING": "hello"}, "capture_output": True}
    fresh = subprocess.run([sys.executable, "-c", program, "word"], check=False, **options)
    forked = subprocess.run([forks.EDGECACHE.python, "-c", program, "word"], check=False, **options)
    assert (forked.returncode, forked.stdout, forked.stderr) == (3, fresh.stdout, b"exiting\n")


@pytest.mark.parametrize(("variables", "is_forked"), [({}, True), ({"PYTHONHASHSEED": "12"}, False)])
def test_startup_variable_gets_a_new_interpreter(variables, is_forked):
    command = [forks.EDGECACHE.python, "-c", "import sys; print('aiohttp' in sys.modules)"]
    assert subprocess.check_output(command, env=os.environ | variables, text=True) == f"{is_forked}\n"


@pytest.mark.skipif(sys.version_info < (3, 11), reason="-P is new in Python 3.11")
@pytest.mark.parametrize("flags", [[], ["-P"]])
def test_fork_has_the_import_path_of_a_new_interpreter(flags):
    arguments = [*flags, "-c", "import sys; print(sys.path[0])"]
    fresh = subprocess.check_output([sys.executable, *arguments])
    assert subprocess.check_output([forks.EDGECACHE.python, *arguments]) == fresh


@pytest.mark.slow
def test_fork_has_the_priority_of_its_caller():
    arguments = ["-c", "import os; print(os.nice(0))"]
    fresh = subprocess.check_output(["nice", sys.executable, *arguments])
    assert subprocess.check_output(["nice", forks.EDGECACHE.python, *arguments]) == fresh


def test_launcher_forwards_the_signal_that_cancels_a_batch():
    # A blocked signal stays pending, whereas one that arrives just before a `sleep` does not interrupt it.
    program = (
        "import signal, sys; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1]); print(flush=True);"
        "sys.exit(7 if signal.sigtimedwait([signal.SIGUSR1], 30) else 1)"
    )
    with subprocess.Popen([forks.EDGECACHE.python, "-c", program], stdout=subprocess.PIPE) as launcher:
        launcher.stdout.readline()
        launcher.send_signal(signal.SIGUSR1)
        assert launcher.wait() == 7


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_signal_reaches_the_fork_before_wait_returns(number):
    with forks.EDGECACHE.start(["-c", WAITS], stdout=subprocess.PIPE) as process:
        pid = int(process.stdout.readline())
        process.send_signal(number)
        assert process.wait() == -number
    assert not Path(f"/proc/{pid}").exists()


def test_fork_dies_with_its_launcher():
    with subprocess.Popen([forks.EDGECACHE.python, "-c", WAITS], stdout=subprocess.PIPE) as launcher:
        pid = int(launcher.stdout.readline())
        launcher.kill()
    until(lambda: not Path(f"/proc/{pid}").exists(), "the fork exits")


# Prints the launcher and the ID of the server, which is the parent of the fork's supervisor, after each line of input.
USER = """
import subprocess, sys, threading
from tests.forks import ForkServer
server = ForkServer()
thread = threading.Thread(target=lambda: server.python)
thread.start()
thread.join()
program = "import os; print(open(f'/proc/{os.getppid()}/stat').read().split()[3])"
for _ in sys.stdin:
    print(server.python, int(subprocess.check_output([server.python, "-c", program])), flush=True)
"""


def test_workers_share_a_server_that_outlives_its_starter_and_ends_with_the_last(tmp_path):
    def start_worker():
        return subprocess.Popen(
            [sys.executable, "-c", USER],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=Path(__file__).parents[1],
            env=os.environ | {"PYTEST_XDIST_TESTRUNUID": f"{os.getpid()} {tmp_path}"},
        )

    def find_server(worker):
        print(file=worker.stdin, flush=True)
        launcher, pid = worker.stdout.readline().split()
        return Path(launcher), pid

    with start_worker() as first:
        launcher, pid = find_server(first)
        with start_worker() as second:
            assert find_server(second) == (launcher, pid)
            first.kill()
            first.wait()
            assert find_server(second) == (launcher, pid)
    until(lambda: not launcher.parent.exists(), "the server removes its directory")

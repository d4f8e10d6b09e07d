"""A supervised program gets its signals, streams and exit status as if it had been started directly."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

SUPERVISOR = """
import os, sys
from edgecache.cli.programs.run import exit_like, supervise
exit_like(supervise([sys.executable, "-Suc", sys.argv[1]], os.environ))
"""
# It closes its input, and the test waits until the supervisor has too, which is the last step of its startup.
PRINT_SIGNALS = """
import os, signal
numbers = signal.SIGINT, signal.SIGTERM, signal.SIGUSR1
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
os.close(0)
while True:
    print(signal.sigwait(numbers).name)
"""


@contextmanager
def supervised(program, *prefix, **options):
    command = [*prefix, sys.executable, "-c", SUPERVISOR, program]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, start_new_session=True, **pipes, **options) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def wait_until_input_is_closed(process):
    with suppress(BrokenPipeError):
        while True:
            os.write(process.stdin.fileno(), bytes(4096))


@pytest.mark.parametrize("prelude", ["", "import os; os.setsid()"])
def test_each_signal_arrives_once_whether_sent_to_the_process_or_its_group(prelude):
    with supervised(prelude + PRINT_SIGNALS) as process:
        wait_until_input_is_closed(process)
        for send, name in ((os.killpg, "SIGINT"), (os.kill, "SIGTERM"), (os.kill, "SIGINT"), (os.kill, "SIGUSR1")):
            send(process.pid, signal.Signals[name])
            assert process.stdout.readline() == f"{name}\n"
        process.kill()
        assert process.stdout.read() == ""  # The program has died with its supervisor.


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_supervisor_dies_of_the_programs_signal(number):
    with supervised(f"import os; os.kill(os.getpid(), {number:d})") as process:
        assert process.wait() == -number


def test_streams_descriptors_ignored_signals_and_status_pass_through(tmp_path):
    with (tmp_path / "extra").open("w") as file:
        program = f"""import os, signal, sys
os.write({file.fileno()}, b"inherited")
print(input(), signal.getsignal(signal.SIGHUP).name)
sys.exit(7)"""
        with supervised(program, "nohup", pass_fds=[file.fileno()]) as process:
            assert process.communicate("hello\n")[0] == "hello SIG_IGN\n"
            assert process.returncode == 7
    assert (tmp_path / "extra").read_text() == "inherited"

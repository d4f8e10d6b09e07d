"""Runs a program as a child that receives its signals, streams and terminal as if it had been started directly.

The program stays in our process group, so job control works. Ctrl-C, `kill %1` and systemd then signal both processes,
whereas `kill PID` signals only this one. Forwarding every signal would deliver the former twice, which many servers
take as an order to skip their cleanup. A third process, the relay, tells the two apart: it forwards a signal only if it
has not received that signal itself. It also kills the program if this process is killed.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NoReturn

# It starts with the forwarded signals blocked, and reads the number of each one that the supervisor has received.
# The pause is for senders that signal the processes one by one, as systemd does.
_RELAY: Final = """
import os, signal, sys, time
program = int(sys.argv[1])
while numbers := os.read(0, 256):
    time.sleep(0.05)
    for number in dict.fromkeys(numbers):
        if number in signal.sigpending():
            signal.sigwait([number])
            if os.getpgid(program) == os.getpgrp():
                continue
        os.kill(program, number)
os.kill(program, signal.SIGKILL)
"""

if sys.platform == "win32":

    def supervise(command: Sequence[str], variables: Mapping[str, str]) -> int:
        signal.signal(signal.SIGINT, lambda *_: None)  # The console sends Ctrl-C to the program too.
        return subprocess.call(command, env=variables, close_fds=False)

    def exit_like(status: int) -> NoReturn:
        sys.exit(status)

else:
    import resource

    _FORWARDED: Final = (
        signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGABRT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM,
        signal.SIGTERM, signal.SIGWINCH,
    )  # fmt: skip

    def supervise(command: Sequence[str], variables: Mapping[str, str]) -> int:
        """Run `command` and return its exit status, or the negated number of the signal that ended it.

        This process gives up its signals, standard input and standard output for good.

        Raises:
            OSError: If the program cannot be started.
        """
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        # Python writes each signal's number to this pipe, whichever thread receives it.
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # Ignoring it would discard the exit status.
        # The program must inherit an ignored signal, as under nohup, but may then install a handler for it.
        _catch([number for number in _FORWARDED if signal.getsignal(number) != signal.SIG_IGN])
        program = subprocess.Popen(command, env=variables, close_fds=False)
        _catch(_FORWARDED)
        try:
            relay = _start_relay(program.pid, reader)
        except OSError:
            program.kill()
            raise
        # The other end of a pipe must notice when the program closes its own.
        with open(os.devnull, "r+b") as nowhere:
            for descriptor in (0, 1):
                os.dup2(nowhere.fileno(), descriptor)
        status = program.wait()
        relay.kill()
        relay.wait()
        return status

    def exit_like(status: int) -> NoReturn:
        """End this process with a `status` from `supervise`. A shell's loop stops only if Ctrl-C killed its command."""
        if status < 0:
            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # Our core dump would replace the program's.
            with suppress(OSError):  # SIGKILL has no handler.
                signal.signal(-status, signal.SIG_DFL)
            signal.raise_signal(-status)
            status = 128 - status  # The first process of a container survives its own signals.
        os._exit(status)  # Python's shutdown would change the status if standard error is broken.

    def _catch(numbers: Sequence[int]) -> None:
        for number in numbers:
            signal.signal(number, lambda *_: None)

    def _start_relay(program_pid: int, reader: int) -> subprocess.Popen[bytes]:
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _FORWARDED)
        try:
            command = [sys.executable, "-I", "-S", "-c", _RELAY, str(program_pid)]
            return subprocess.Popen(command, stdin=reader, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

"""Accounts with their own home directories, on one device that has a network namespace of its own."""

import os
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

from edgecache.common import private_node

from tests.system.nodes import NODE, until

# Another account could not otherwise read a clone or an interpreter in root's home.
_READING = "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"


class Account:
    def __init__(self, inside, home, uid):
        self.inside = inside
        self.home = home
        self.root = home / ".local/share/edgecache"
        self._prefix = ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", *_READING] if uid else []
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("EDGECACHE_", "XDG_"))}
        self.environment = inherited | {"HOME": str(home)}

    def start(self, program, *arguments, **variables):
        return subprocess.Popen(
            [*self.inside, *self._prefix, sys.executable, "-c", program, *arguments],
            env=self.environment | variables, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        )  # fmt: skip

    def run(self, program, *arguments, succeeds=True, **variables):
        process = self.start(program, *arguments, **variables)
        output, errors = process.communicate(timeout=60)
        assert (process.returncode == 0) == succeeds, errors
        return output, errors

    @contextmanager
    def regular_node(self, *flags, prelude=""):
        """Run a node, whose process first executes the code in `prelude`."""
        with self.start(prelude + NODE, "--no-encoder", "--no-mdns", *flags) as node:
            try:
                assert " ready at " in node.stdout.readline(), node.stderr.read()
                yield
            finally:
                node.terminate()

    def pids(self):
        """Return the processes that have been started in this device's network namespace."""
        return _list_processes(self.inside)

    def stop_node(self):
        private_node.find_run_directory(self.root).socket.unlink()
        until(lambda: not self.pids(), "the private node exits")


@contextmanager
def open_accounts(lan):
    """Yield a function that returns an `Account` for a user ID, and end all of their processes afterward."""
    lan.add_device(1, plugged=False)
    inside = lan.inside(1)
    with tempfile.TemporaryDirectory() as homes:  # pytest's paths are too long for a Unix socket.
        os.chmod(homes, 0o755)

        def create(uid):
            home = Path(homes, str(uid))
            home.mkdir(0o700)
            os.chown(home, uid, uid)
            return Account(inside, home, uid)

        try:
            yield create
        finally:
            for pid in _list_processes(inside):
                os.kill(pid, signal.SIGKILL)
            until(lambda: not _list_processes(inside), "the accounts' processes exit")


def _list_processes(inside):
    return list(map(int, subprocess.check_output(["ip", "netns", "pids", inside[-1]]).split()))

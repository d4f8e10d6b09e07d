"""Finds and starts the user's private node (`node/daemon/private_process.py`), as sccache does with its server."""

from __future__ import annotations

import json
import logging
import math
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import Future
from typing import Any, Final

from ...common import private_node
from .. import environment
from ..calls.execution import wait_for_futures

# A call waits this long for the node. A slower start continues in the background, and later calls use the node.
START_WAIT_S: Final = 8.0
# The pause after a failure, and after finding that another node is starting or running.
RETRY_INTERVAL_S: Final = 60.0
RECHECK_INTERVAL_S: Final = 5.0
_REPORT_BYTES_MAX: Final = 8192
# The caller's import path comes last, so that modules beside its script cannot shadow those of the node.
_LAUNCHER: Final = "import sys; sys.path += sys.argv[1:]; from edgecache.node.private_launcher import main; main()"

_log = logging.getLogger(__name__)


def find_run_directory() -> private_node.RunDirectory | None:
    """Return the private node's run directory, or None if there is none or the user has opted out."""
    if not environment.allows_autostart():
        return None
    return private_node.find_run_directory(private_node.default_data_root(os.environ))


def is_serving() -> bool:
    """Return whether the private node is running."""
    return (directory := find_run_directory()) is not None and directory.is_serving()


def has_entries() -> bool:
    """Return whether the private node has a data directory, even if the node has exited."""
    return environment.allows_autostart() and private_node.has_entries(private_node.default_data_root(os.environ))


def has_regular_node() -> bool:
    """Return whether the user has a regular node on this device, even if it is stopped."""
    return private_node.has_regular_node(private_node.default_data_root(os.environ))


def is_disk_off() -> bool:
    """Return whether the running private node was asked to keep its entries in memory only."""
    budget = _read_running_budget()
    if budget is None:
        return environment.get_variable(private_node.DISK_VARIABLE) == "0"
    return bool(budget.setting) and not budget.disk_bytes


def may_hide_entries() -> bool:
    """Return whether the private cache may have entries that the running node does not serve."""
    root = private_node.default_data_root(os.environ)
    directories = [] if root is None else private_node.list_data_directories(root)
    return len(directories) > 1 or is_disk_off()


def wants_another_budget() -> bool:
    """Return whether the private node is running with another disk setting than this program's."""
    setting = environment.get_variable(private_node.DISK_VARIABLE)
    if setting is None or not is_serving():
        return False
    return (budget := _read_running_budget()) is None or budget.setting != setting


def _read_running_budget() -> private_node.Budget | None:
    directory = find_run_directory()
    return None if directory is None else private_node.Budget.read(directory.budget)


class Autostart:
    """Starts the private node, with one attempt at a time and a pause after each failure.

    A running node is replaced if the environment asks for a larger disk budget, unless `keeps_budget` is set. With
    `is_quiet`, only a failure is logged.
    """

    def __init__(self, *, keeps_budget: bool = False, is_quiet: bool = False) -> None:
        self._is_quiet = is_quiet
        self._keeps_budget = keeps_budget
        self._attempt: Future[None] | None = None
        self._retry_at = -math.inf
        self.has_warned = False
        """Whether a start has failed, and a warning has said why."""

    async def start(self) -> None:
        """Wait up to `START_WAIT_S` for the node to start. A failure is logged once and never raised."""
        if self._attempt is None or self._attempt.done():
            if time.monotonic() < self._retry_at or not environment.allows_autostart():
                return
            attempt: Future[None] = Future()
            attempt.set_running_or_notify_cancel()
            try:  # The process would wait at exit for a thread of the loop's executor.
                threading.Thread(target=self._run, args=(attempt,), name="edgecache autostart", daemon=True).start()
            except RuntimeError:  # The interpreter is shutting down.
                return
            self._attempt = attempt
        await wait_for_futures([self._attempt], START_WAIT_S)

    def _run(self, attempt: Future[None]) -> None:
        try:
            report = _launch(self._keeps_budget)
            if "data" in report:
                _log.log(
                    logging.DEBUG if self._is_quiet else logging.WARNING,
                    "Started a private edgecache node with %s. To opt out, set %s=0.",
                    _describe_storage(report["data"], report["disk_bytes"]), environment.AUTOSTART,
                )  # fmt: skip
            else:
                if report.get("requested_bytes") is not None:
                    _warn_if_budget_is_kept(report["requested_bytes"])
                self._retry_at = time.monotonic() + RECHECK_INTERVAL_S
        except (OSError, ValueError) as error:
            self._retry_at = time.monotonic() + RETRY_INTERVAL_S
            if not self.has_warned:
                action = "resize the" if is_serving() else "start a"
                _log.warning("Cannot %s private edgecache node: %s", action, error)
            self.has_warned = True
        finally:
            attempt.set_result(None)


def _describe_storage(data_dir: str, disk_bytes: int) -> str:
    if not data_dir:
        return "its data in memory only, because no data directory is writable"
    if not disk_bytes:
        return "its data in memory only"
    return f"up to {private_node.format_budget(disk_bytes)} of data in {data_dir}"


def _warn_if_budget_is_kept(requested_bytes: int) -> None:
    running = _read_running_budget()
    if wants_another_budget() and (running is None or running.disk_bytes != requested_bytes):
        _log.warning(
            "The running private edgecache node keeps its disk budget. To apply %s=%s, run `edgecache stop` first.",
            private_node.DISK_VARIABLE, os.environ[private_node.DISK_VARIABLE],
        )  # fmt: skip


def _launch(keeps_budget: bool) -> dict[str, Any]:
    """Run the launcher and return its report. Raises `OSError` or `ValueError` if the node does not start."""
    name = os.path.basename(sys.executable or "").lower()
    if getattr(sys, "frozen", False) or not name.startswith(("python", "pypy")):  # It would run the application again.
        raise OSError(f"{sys.executable!r} is not a Python interpreter; start edgecache-node instead")
    directory = private_node.create_run_directory(private_node.default_data_root(os.environ))
    variables = dict(os.environ)
    if keeps_budget:
        variables.pop(private_node.DISK_VARIABLE, None)
    with subprocess.Popen(
        [sys.executable, "-c", _LAUNCHER, *(os.path.abspath(path) for path in sys.path if isinstance(path, str))],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, cwd="/", start_new_session=True,
        bufsize=0, env=variables,
    ) as launcher:  # fmt: skip
        assert launcher.stdout is not None
        line = launcher.stdout.readline(_REPORT_BYTES_MAX)
    if not line:
        raise OSError(f"it exited during startup; see {directory.log}")
    report: dict[str, Any] = json.loads(line)
    if "error" in report:
        raise OSError(report["error"])
    return report

"""What the system tests run on: real processes, and devices on a LAN of their own."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import forks
from tests.prerequisites import report_missing
from tests.system.lan import Lan
from tests.system.nodes import Nodes


@pytest.fixture
def high_priority() -> Iterator[None]:
    """Put the test and its processes ahead of other workers, if permitted, because its result depends on real time."""
    niceness = os.getpriority(os.PRIO_PROCESS, 0)
    with contextlib.suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, -20)
    yield
    os.setpriority(os.PRIO_PROCESS, 0, niceness)


@pytest.fixture
def lan() -> Iterator[Lan]:
    if not sys.platform.startswith("linux") or shutil.which("ip") is None:
        report_missing("namespaces", "Network namespaces need Linux and the command ip.")
    if os.geteuid() != 0:
        report_missing("namespaces", "Only root can create network namespaces.")
    lan = Lan()
    try:
        try:
            lan.add_switch()
        except subprocess.CalledProcessError as error:
            cause = error.stderr.decode(errors="replace").strip()
            report_missing("namespaces", f"This machine cannot create network namespaces: {cause}")
        yield lan
    finally:
        lan.remove()


@pytest.fixture
def nodes(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Nodes]:
    if request.node.get_closest_marker("unforked"):
        nodes = Nodes(tmp_path)
    else:
        nodes = Nodes(tmp_path, is_forked=True, workers=forks.EDGECACHE)
    try:
        yield nodes
    finally:
        nodes.kill_all()

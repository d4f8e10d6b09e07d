"""`make demo ARGS=--exit`: what a newcomer sees first."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import forks
from tests.system.nodes import photo, with_forked_children

DEMO = "edgecache.cli.demo"


@pytest.mark.parametrize("is_offline", [False, True])
def test_demo_finds_every_photo_on_every_node(request: pytest.FixtureRequest, tmp_path: Path, is_offline: bool) -> None:
    if not is_offline:
        request.getfixturevalue("dinov2_small")
    offline = {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(tmp_path / "empty")} if is_offline else {}
    for number in range(2):
        (tmp_path / f"photo-{number}.jpg").write_bytes(photo(number))
    command = [sys.executable, "-m", DEMO]
    if not is_offline:  # One case on new interpreters is enough. In this one, the demo and its nodes are forks.
        program = with_forked_children(f"from {DEMO} import main; raise SystemExit(main())", forks.EDGECACHE)
        command = [forks.EDGECACHE.python, "-c", program]
    result = subprocess.run(
        [*command, "--exit", "--photos", str(tmp_path)],
        capture_output=True, text=True, timeout=100, check=False, env=os.environ | offline,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout + result.stderr
    assert ("dinov2-small is unavailable: cannot download" in result.stdout) == is_offline
    assert f"3 nodes with {'edgecache/tiny' if is_offline else 'dinov2-small'}" in result.stdout
    rows = [line.split() for line in result.stdout.splitlines() if line.startswith("photo-")]
    assert [row[2] for row in rows] == ["demo-1", "demo-2", "demo-3"] * 2
    for number in range(2):  # One node encodes, and the others receive a replica or query a peer.
        encoded, *other_sources = (row[3] for row in rows if row[0] == f"photo-{number}.jpg")
        assert encoded == "encoder"
        # Both are memory hits if a slow replica write caused a second one.
        assert set(other_sources) <= {"memory", "peer"}
    assert "4 of 4 lookups by digest returned bit-identical features" in result.stdout


def test_missing_photos_give_a_one_line_error(tmp_path: Path) -> None:
    result = subprocess.run(
        [forks.EDGECACHE.python, "-m", DEMO, "--exit", "--photos", str(tmp_path)],
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    assert result.returncode == 2
    assert result.stderr == f"no JPEG or PNG in {tmp_path}\n"

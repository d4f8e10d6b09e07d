"""`make demo ARGS=--exit`: what a newcomer sees first."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import forks
from tests.system.nodes import photo

DEMO = "edgecache.client.cli.demo"


@pytest.mark.usefixtures("dinov2_small")
def test_demo_finds_every_photo_on_every_node(tmp_path: Path) -> None:
    for number in range(2):
        (tmp_path / f"photo-{number}.jpg").write_bytes(photo(number))
    result = subprocess.run(
        [sys.executable, "-m", DEMO, "--exit", "--photos", str(tmp_path)],
        capture_output=True, text=True, timeout=100, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout + result.stderr
    assert "3 nodes with dinov2-small" in result.stdout
    rows = [line.split() for line in result.stdout.splitlines() if line.startswith("photo-")]
    assert [row[2] for row in rows] == ["demo-1", "demo-2", "demo-3"] * 2
    for number in range(2):  # One node encodes, and the others receive a replica or query a peer.
        encoded, *other_sources = (row[3] for row in rows if row[0] == f"photo-{number}.jpg")
        assert encoded == "encoder"
        # Both are memory hits if a slow replica write caused a second one.
        assert set(other_sources) <= {"memory", "peer"}
    assert "4 of 4 lookups by digest returned bit-identical features" in result.stdout


def test_demo_stops_if_it_cannot_download_its_model(tmp_path: Path) -> None:
    offline = {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(tmp_path / "empty")}
    result = subprocess.run(
        [forks.EDGECACHE.python, "-m", DEMO, "--exit"],
        capture_output=True, text=True, timeout=30, check=False, env=os.environ | offline,
    )  # fmt: skip
    assert (result.returncode, result.stdout) == (1, "")
    assert result.stderr.startswith("The demo needs dinov2-small: cannot download")


def test_missing_photos_give_a_one_line_error(tmp_path: Path) -> None:
    result = subprocess.run(
        [forks.EDGECACHE.python, "-m", DEMO, "--exit", "--photos", str(tmp_path)],
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    assert result.returncode == 2
    assert result.stderr == f"no JPEG or PNG in {tmp_path}\n"

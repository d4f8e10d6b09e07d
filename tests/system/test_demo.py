"""`make demo ARGS=--exit`: what a newcomer sees first."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.nodes import photo


@pytest.mark.parametrize("is_offline", [False, True])
def test_demo_finds_every_photo_on_every_node(tmp_path: Path, is_offline: bool) -> None:
    offline = {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(tmp_path / "empty")} if is_offline else {}
    for number in range(2):
        (tmp_path / f"photo-{number}.jpg").write_bytes(photo(number))
    shown = subprocess.run(
        [sys.executable, "-m", "edgecache.client.cli.demo", "--exit", "--photos", str(tmp_path)],
        capture_output=True, text=True, timeout=100, check=False, env=os.environ | offline,
    )  # fmt: skip
    assert shown.returncode == 0, shown.stdout + shown.stderr
    assert ("dinov2-small is unavailable: cannot download" in shown.stdout) == is_offline
    assert f"3 nodes with {'edgecache/tiny' if is_offline else 'dinov2-small'}" in shown.stdout
    rows = [line.split() for line in shown.stdout.splitlines() if line.startswith("photo-")]
    assert [row[2] for row in rows] == ["demo-1", "demo-2", "demo-3"] * 2
    for number in range(2):  # one is encoded, and the others were given theirs or ask a peer
        encoded, *asked = (row[3] for row in rows if row[0] == f"photo-{number}.jpg")
        assert encoded == "encoder"
        assert set(asked) <= {"memory", "peer"}  # both from memory, where a copy was so slow that the next got one too
    assert "4 of 4 lookups by digest returned bit-identical features" in shown.stdout


def test_missing_photos_give_a_one_line_error(tmp_path: Path) -> None:
    shown = subprocess.run(
        [sys.executable, "-m", "edgecache.client.cli.demo", "--exit", "--photos", str(tmp_path)],
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    assert shown.returncode == 2
    assert shown.stderr == f"no JPEG or PNG in {tmp_path}\n"

"""Tests for `edgecache get`, `has` and `rm` with valid and invalid digests."""

from __future__ import annotations

import asyncio
import json
import subprocess
import time
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import AsyncMock

import numpy as np
import pytest
from edgecache.cli.contents import digests as client_digests
from edgecache.protocol.keys import digest_of
from safetensors.numpy import load, load_file

from tests import forks
from tests.fakes import features_of

if TYPE_CHECKING:
    from tests.cluster import LocalNode
    from tests.fixtures import Run

PHOTOS = [b"1", b"2", b"3"]
ROOT = "memory of camera-1 by edgecache/tiny@1"
STORED = [digest_of(photo).hex() for photo in PHOTOS]
MISSING = "00" * 32
MALFORMED = "expected 64 hexadecimal digits with an optional 'sha256:' prefix, or a file"


@pytest.fixture(autouse=True)
async def folder(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, which contains the test's photos."""
    monkeypatch.chdir(tmp_path)
    for photo in PHOTOS:
        (tmp_path / f"{photo.decode()}.jpg").write_bytes(photo)
    assert (await run("put", "."))[0] == 0
    return tmp_path


async def test_bad_digest_does_not_affect_the_others(run: Run) -> None:
    requested = [STORED[0], "ffff", MISSING, STORED[1]]
    missing = f"edgecache: {MISSING}:"
    status, output, errors = await run("get", *requested)
    assert (status, [line[7:71] for line in output.splitlines()]) == (1, STORED[:2])
    assert errors == f"edgecache: ffff: {MALFORMED}\n{missing} features not found\n"
    status, output, errors = await run("has", *requested)
    assert (status, output) == (1, f"{STORED[0]}  yes  {ROOT}\n{MISSING}  no\n{STORED[1]}  yes  {ROOT}\n")
    assert errors == f"edgecache: ffff: {MALFORMED}\n"
    status, output, errors = await run("rm", *requested)
    assert (status, output) == (1, f"{STORED[0]}  forgotten\n{STORED[1]}  forgotten\n")
    assert errors == f"edgecache: ffff: {MALFORMED}\n{missing} no features to delete\n"


async def test_directory_expands_to_its_images(run: Run, folder: Path) -> None:
    (folder / "more").mkdir()
    (folder / "more" / "4.jpg").write_bytes(b"4")
    (folder / "more" / "gone.jpg").symlink_to("nowhere")
    (folder / "notes.txt").write_text("not an image")
    status, output, errors = await run("has", ".")
    skipped = "skipped 1 file not recognized as an image: 1 .txt\n"
    assert (status, errors) == (1, skipped + "edgecache: ./more/gone.jpg: No such file or directory\n")
    assert output == "".join(f"./{n}.jpg  yes  {ROOT}\n" for n in (1, 2, 3)) + "./more/4.jpg  no\n"
    assert (await run("rm", "."))[1] == "".join(f"./{n}.jpg  forgotten\n" for n in (1, 2, 3))


async def test_file_resolves_to_its_digest(run: Run, folder: Path) -> None:
    (folder / "same.jpg").write_bytes(PHOTOS[0])
    (folder / "other.jpg").write_bytes(b"other")
    requested = ["1.jpg", "same.jpg", "other.jpg"]
    assert (await run("has", *requested))[1] == f"1.jpg  yes  {ROOT}\nsame.jpg  yes  {ROOT}\nother.jpg  no\n"
    status, output, errors = await run("get", *requested)
    assert (status, [line[7:71] for line in output.splitlines()]) == (1, [STORED[0], STORED[0]])
    assert errors == "edgecache: other.jpg: features not found\n"
    assert (await run("rm", "1.jpg"))[:2] == (0, "1.jpg  forgotten\n")


async def test_json_results_keep_argument_order(run: Run) -> None:
    rows = json.loads((await run("get", STORED[0], "ffff", MISSING, "--json"))[1])
    assert [(one["asked"], one["found"], one.get("detail")) for one in rows] == [
        (STORED[0], True, None),
        ("ffff", False, MALFORMED),
        (MISSING, False, None),
    ]
    assert json.loads((await run("has", "ffff", STORED[0], "--json"))[1]) == [
        {"asked": "ffff", "found": False, "detail": MALFORMED},
        {"asked": STORED[0], "found": True, "source": "memory", "node": "camera-1", "encoder": "edgecache/tiny@1"},
    ]


async def test_only_malformed_digests_is_a_usage_error(run: Run) -> None:
    for command in ("get", "has", "rm"):
        status, output, errors = await run(command, "ffff", "x" * 100)
        assert (status, output) == (2, "")
        assert errors == f"edgecache: ffff: {MALFORMED}\nedgecache: {'x' * 77}...: {MALFORMED}\n"


async def test_digests_from_shell_substitution_are_accepted(run: Run) -> None:
    assert (await run("has", f"{STORED[0]}\r", f"\ufeff{STORED[1].upper()}"))[0] == 0
    status, output, errors = await run("has", STORED[0], "1.jpg", STORED[1], "*2.jpg")  # $(sha256sum *.jpg)
    assert (status, output, errors) == (0, f"{STORED[0]}  yes  {ROOT}\n{STORED[1]}  yes  {ROOT}\n", "")
    assert (await run("has", "none.jpg"))[0] == 2


async def test_get_writes_many_batches_to_one_file(run: Run, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_digests, "BATCH_DIGESTS", 2)
    status, output, _ = await run("get", *STORED, MISSING, "-o", "all")
    assert (status, output.count("\n")) == (1, 3)
    loaded = load_file("all")
    assert sorted(loaded) == sorted(STORED)
    assert all(
        np.allclose(loaded[name], features_of(photo), atol=0.05) for name, photo in zip(STORED, PHOTOS, strict=True)
    )
    assert (await run("get", MISSING, "ffff", "-o", "none"))[0] == 1
    assert not (folder / "none").exists()


async def test_get_reads_a_list_from_stdin_and_writes_features_to_stdout(node: LocalNode) -> None:
    def edgecache(*arguments: str, sent: bytes) -> subprocess.CompletedProcess[bytes]:
        command = [forks.EDGECACHE.python, "-m", "edgecache.cli.main", *arguments, "--url", node.url]
        return subprocess.run(command, input=sent, capture_output=True, check=False)

    listed = "\r\n".join(["digest", *(f"{digest}  photo.jpg" for digest in STORED), ""]).encode("utf-8-sig")
    completed = await asyncio.to_thread(edgecache, "get", "-", "-o", "-", sent=listed)
    assert (completed.returncode, completed.stderr, sorted(load(completed.stdout))) == (0, b"", sorted(STORED))
    none = await asyncio.to_thread(edgecache, "rm", "-", sent=b"\n")
    assert (none.returncode, none.stderr) == (2, b"edgecache: standard input contains no digests\n")


async def test_md5_is_answered_with_the_kind_of_digest_and_the_use_of_names(run):
    md5 = "d41d8cd98f00b204e9800998ecf8427e"
    for argument in (md5, f"{md5}  photo.jpg", f"MD5 (photo.jpg) = {md5}"):
        status, _, errors = await run("has", argument)
        assert (status != 0, "SHA-256" in errors, "put --name" in errors) == (True, True, True)


@pytest.mark.parametrize("line", ["{digest}", "{digest}  {name}", "SHA256 ({name}) = {digest}"])
async def test_argument_with_several_lines_counts_whole(run: Run, line: str) -> None:
    lines = [line.format(digest=digest, name=f"{number}.jpg") for number, digest in enumerate(STORED, 1)]
    assert (await run("rm", "\n".join(lines[:2])))[:2] == (0, f"{STORED[0]}  forgotten\n{STORED[1]}  forgotten\n")
    status, output, _ = await run("has", "\n".join(lines))
    assert (status, output) == (1, f"{STORED[0]}  no\n{STORED[1]}  no\n{STORED[2]}  yes  {ROOT}\n")


async def test_malformed_line_in_an_argument_fails_the_command(run: Run) -> None:
    status, output, errors = await run("rm", f"{STORED[0]}  1.jpg\nffff")
    assert (status, output, errors) == (1, f"{STORED[0]}  forgotten\n", f"edgecache: ffff: {MALFORMED}\n")


async def test_path_with_several_lines_is_no_list(run: Run, folder: Path) -> None:
    name = f"{STORED[1]}\nphoto.jpg"
    (folder / name).write_bytes(PHOTOS[0])
    assert (await run("rm", name))[0] == 0
    assert (await run("has", *STORED[:2]))[1] == f"{STORED[0]}  no\n{STORED[1]}  yes  {ROOT}\n"


async def test_piped_paths_are_told_what_a_list_holds(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_digests, "read_standard_input", AsyncMock(return_value="./1.jpg\n./2.jpg\n"))
    status, output, errors = await run("has", "-")
    assert (status, output, errors.count("a list holds digests, not paths"), "xargs" in errors) == (2, "", 2, True)


@pytest.mark.parametrize("command", ["get", "has", "similar"])
async def test_miss_names_the_member_that_is_away(run: Run, cluster, node: LocalNode, command: str) -> None:
    assert "kitchen" not in (await run(command, MISSING))[2]
    await cluster.add_dead_peer(node, "kitchen")
    node.reachability.miss_error = lambda: None  # A node that has just started never reports a miss.
    status, _, errors = await run(command, MISSING)
    assert (status, errors.count("cannot be reached: kitchen. Start kitchen."), "not found" in errors) == (1, 1, False)
    assert (await run("get", STORED[0]))[::2] == (0, "")


async def test_rm_decodes_one_file_at_a_time(run, monkeypatch):
    decoding, counts = set(), []

    def decode(path, cluster):
        decoding.add(path)
        time.sleep(0.02)
        counts.append(len(decoding))
        decoding.remove(path)
        return []

    monkeypatch.setattr(client_digests, "find_related_digests", decode)
    assert (await run("rm", "1.jpg", "2.jpg", "3.jpg"))[0] == 0
    assert counts == [1, 1, 1]


async def test_rm_reports_every_copy_of_a_photograph_as_deleted(run, folder):
    (folder / "copy.jpg").write_bytes(PHOTOS[0])
    status, output, errors = await run("rm", "1.jpg", "copy.jpg", STORED[0])
    assert (status, output.count("forgotten"), errors) == (0, 3, "")
    assert (await run("has", *STORED[:2]))[1] == f"{STORED[0]}  no\n{STORED[1]}  yes  {ROOT}\n"

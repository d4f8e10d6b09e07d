"""Tests for `edgecache put` and `encode` with valid and invalid images."""

from __future__ import annotations

import asyncio
import io
import json
import os
import pty
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache.protocol.errors import UndecodableImage
from edgecache.protocol.keys import digest_of, format_digest

from tests import forks
from tests.fakes import FakeEncoder, features_of

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from tests.cluster import LocalNode
    from tests.fixtures import Run, Serve

NOWHERE = "http://127.0.0.1:1"  # Nothing listens on this port.
COMMAND = ["-m", "edgecache.cli.main"]


def photo(name: str) -> bytes:
    """Return bytes with a JPEG signature, which is all that the fake encoder needs."""
    return b"\xff\xd8\xff\0" + name.encode()


class SelectiveEncoder(FakeEncoder):
    """Rejects images that contain "broken", and waits for `gate` for those that contain "slow"."""

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        if b"broken" in image:
            raise UndecodableImage("cut off")
        if b"slow" in image:
            self.called.set()
            await self.gate.wait()
        return features_of(image)


@pytest.fixture
def selective(node: LocalNode, monkeypatch: pytest.MonkeyPatch) -> SelectiveEncoder:
    encoder = SelectiveEncoder()
    monkeypatch.setattr(node.encoder, "encode", encoder.encode)
    return encoder


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, which contains three images and several other files."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "photos" / "deep").mkdir(parents=True)
    for name in ("1.jpg", "2.jpg", "deep/3.jpg"):
        (tmp_path / "photos" / name).write_bytes(photo(name))
    (tmp_path / "photos" / "broken.jpg").write_bytes(b"broken")
    (tmp_path / "photos" / "gone.jpg").symlink_to("/nowhere/gone.jpg")
    (tmp_path / "photos" / "nil.jpg").touch()
    (tmp_path / "photos" / "Thumbs.db").write_bytes(b"broken")
    return tmp_path


def digests(output: str) -> list[str]:
    return [line.split()[0] for line in output.splitlines()]


GOOD = [format_digest(digest_of(photo(name))) for name in ("1.jpg", "2.jpg", "deep/3.jpg")]
FAULTS = """\
edgecache: photos/broken.jpg: cut off (422)
edgecache: photos/gone.jpg: broken symlink to /nowhere/gone.jpg
edgecache: photos/nil.jpg: the file is empty
skipped 1 file not recognized as an image: 1 .db
edgecache: 3 images done, 3 failed
"""


@pytest.mark.usefixtures("selective", "folder")
async def test_invalid_image_does_not_affect_the_others(run: Run) -> None:
    status, output, errors = await run("put", "photos")
    lines = errors.splitlines()
    assert lines.pop(-2).endswith(" s: 3 encoded, 0 already cached")
    assert (status, digests(output), lines) == (1, GOOD, FAULTS.splitlines())
    status, output, errors = await run("put", *(f"photos/{name}" for name in sorted(os.listdir("photos"))))
    assert (status, digests(output)) == (1, GOOD)
    assert "photos/Thumbs.db: cut off" in errors  # The file was named explicitly.


@pytest.mark.usefixtures("selective", "folder")
async def test_json_includes_failures(run: Run) -> None:
    status, output, errors = await run("put", "photos", "--json")
    rows: list[dict[str, Any]] = json.loads(output)
    assert (status, errors) == (1, FAULTS)
    assert [one["image"] for one in rows if one["found"]] == ["photos/1.jpg", "photos/2.jpg", "photos/deep/3.jpg"]
    assert {one["image"]: (one["status"], one["detail"]) for one in rows if not one["found"]} == {
        "photos/broken.jpg": (422, "cut off"),
        "photos/gone.jpg": (None, "broken symlink to /nowhere/gone.jpg"),
        "photos/nil.jpg": (None, "the file is empty"),
    }


@pytest.mark.usefixtures("selective", "folder")
@pytest.mark.parametrize("command", ["similar", "put --name porch"])
async def test_rejection_of_a_single_image_names_the_file(run: Run, command: str) -> None:
    result = await run(*command.split(), "photos/broken.jpg")
    assert result == (1, "", "edgecache: photos/broken.jpg: cut off (422)\n")


async def test_images_with_the_same_name_get_separate_files(run: Run, folder: Path) -> None:
    (folder / "photos" / "deep" / "1.png").write_bytes(photo("another"))
    status, output, errors = await run("encode", "photos/1.jpg", "photos/deep", "-o", "out")
    other = f"out/1-{digest_of(photo('another')).hex()[:16]}.npy"
    assert (status, errors.partition(" in ")[0]) == (0, "3 images")
    assert [line.endswith(f" ms, in {other}") for line in output.splitlines()] == [False, True, False]
    assert np.allclose(np.load(other), features_of(photo("another")), atol=0.05)
    assert np.allclose(np.load("out/1.npy"), features_of(photo("1.jpg")), atol=0.05)
    assert (folder / "out" / "3.npy").exists()


async def test_file_names_are_escaped(run: Run, folder: Path) -> None:
    for name in (b"two words.jpg", b"two\nlines.jpg", b"caf\xe9.jpg", b"\x1b[31m.jpg"):
        (folder / "photos" / "deep" / os.fsdecode(name)).write_bytes(b"\xff\xd8\xff\0" + name)
    status, output, errors = await run("encode", "photos/deep", "-o", "out")
    assert (status, errors.partition(" in ")[0]) == (0, "5 images")
    assert [line.split("  ")[1] for line in output.splitlines()] == [
        f"photos/deep/{name}"
        for name in ("\\x1b[31m.jpg", "3.jpg", "caf\\xe9.jpg", "two\\x0alines.jpg", "two words.jpg")
    ]
    assert b"caf\xe9.npy" in os.listdir(b"out")
    for command in ("has", "rm", "has"):
        _, output, _ = await run(command, "photos/deep")
        assert [line.isprintable() for line in output.splitlines()] == [True] * 5


async def test_put_of_a_directory_prints_only_a_summary_on_a_terminal(run, folder, monkeypatch):
    assert len((await run("put", "photos/deep"))[1].splitlines()) == 1
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    status, output, errors = await run("put", "photos/deep", "photos/1.jpg", "photos/2.jpg")
    assert (status, output) == (0, "")
    assert re.fullmatch(r"3 images in [\d.]+ s: 2 encoded, 1 already cached\n", errors)
    assert (await run("put", "-v", "photos/deep"))[1].startswith("photos/deep/3.jpg  ")


@pytest.mark.parametrize(
    ("named", "status", "message"),
    [
        (["empty"], 1, "edgecache: empty: no images found\n"),
        (["photos/gone.jpg"], 1, "edgecache: photos/gone.jpg: broken symlink to /nowhere/gone.jpg\n"),
        (["photo/*.jpg"], 2, "edgecache: photo/*.jpg: No such file or directory\n"),
        (["x.npy"], 1, "edgecache: x.npy: contains features, not an image; use edgecache put --features FILE IMAGE\n"),
    ],
)  # fmt: skip
async def test_put_reports_missing_images_in_one_line(
    run: Run, folder: Path, named: list[str], status: int, message: str
) -> None:
    (folder / "empty").mkdir()
    np.save("x.npy", np.ones((2, 3)))
    assert await run("put", *named) == (status, "", message)


async def test_dead_node_aborts_with_one_line(run: Run, folder: Path) -> None:
    for number in range(50):
        (folder / "photos" / "deep" / f"{number}.jpg").write_bytes(photo(str(number)))
    status, output, errors = await run("put", "photos/deep", "--url", NOWHERE)
    assert (status, output, errors) == (
        3,
        "",
        f"edgecache: {NOWHERE}: Connection refused; start a node there with edgecache-node\n",
    )


@pytest.mark.usefixtures("folder")
async def test_error_affecting_every_image_is_printed_once(run: Run) -> None:
    status, output, errors = await run("put", "photos/1.jpg", "photos/2.jpg", "--encoder", "unheard-of")
    assert (status, output, errors.count("\n")) == (1, "", 1)
    assert "(404)" in errors


async def test_repeated_errors_are_counted(run: Run, serve: Serve, bare_node: LocalNode, folder: Path) -> None:
    url = str((await serve(bare_node)).make_url("/"))
    for number in range(30):
        (folder / "photos" / "deep" / f"{number}.jpg").write_bytes(photo(str(number)))
    status, _, errors = await run("put", "photos/deep", "--url", url)
    lines = errors.splitlines()
    assert (status, len(lines)) == (1, 12)
    assert lines[-2].startswith(
        "edgecache: and 20 more: this node runs no encoder and does not know of any: start a node"
    )
    assert lines[-1] == "edgecache: 0 images done, 30 failed"


async def test_unwritable_output_is_reported_in_one_line(run: Run, folder: Path) -> None:
    (folder / "file").touch()
    assert await run("encode", "photos/1.jpg", "-o", "file") == (2, "", "edgecache: file: File exists\n")
    assert await run("encode", "photos/1.jpg", "-o", "file/in") == (2, "", "edgecache: file/in: Not a directory\n")


@pytest.mark.usefixtures("run")
async def test_image_is_read_from_standard_input(node: LocalNode) -> None:
    command = [forks.EDGECACHE.python, *COMMAND, "encode", "-", "-o", "-", "--url", node.url]
    done = await asyncio.to_thread(subprocess.run, command, input=photo("1.jpg"), capture_output=True)
    assert (done.returncode, done.stderr) == (0, b"")
    assert np.allclose(np.load(io.BytesIO(done.stdout)), features_of(photo("1.jpg")), atol=0.05)


@pytest.mark.usefixtures("run")
async def test_ctrl_c_says_what_remains(selective: SelectiveEncoder, node: LocalNode, folder: Path) -> None:
    selective.gate.clear()
    (folder / "photos" / "deep" / "4.jpg").write_bytes(b"slow")
    command = [*COMMAND, "put", "photos/deep", "--url", node.url]
    process = forks.EDGECACHE.start(command, bufsize=0, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert process.stdout is not None
    assert digests((await asyncio.to_thread(process.stdout.readline)).decode()) == [GOOD[2]]
    process.send_signal(signal.SIGINT)
    output, errors = await asyncio.to_thread(process.communicate)
    selective.gate.set()  # Otherwise, the server would wait for the slow request when it stops.
    assert (process.returncode, output) == (130, b"")
    assert errors == b"edgecache: interrupted: 1 image done, 1 remaining. Repeat the command to resume\n"


@pytest.mark.usefixtures("run", "selective", "folder")
async def test_progress_bar_is_shown_on_a_terminal(node: LocalNode) -> None:
    ours, terminal = pty.openpty()
    command = [forks.EDGECACHE.python, *COMMAND, "put", "photos", "--url", node.url]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, stderr=terminal)
    os.close(terminal)
    output, _ = await process.communicate()
    received = b""
    while True:
        try:
            received += os.read(ours, 4096)
        except OSError:  # the other end is closed
            break
    os.close(ours)
    assert digests(output.decode()) == GOOD
    assert re.search(rb"\| [1-6]/6 \[00:0[^\r]*, 1 failed\]", received)
    assert re.search(rb"\| 6/6 \[00:00 left, [^\r]*, 3 failed\]\r +\rskipped .*\n3 images in ", received)


async def test_exact_features_are_lossless(run: Run, folder: Path) -> None:
    path = str(folder / "photos" / "1.jpg")
    assert (await run("put", path))[0] == 0
    assert (await run("put", "--exact", path))[0] == 0
    status, _, _ = await run("encode", "--exact", path, "-o", str(folder))
    assert status == 0
    assert np.array_equal(np.load(folder / "1.npy"), features_of(photo("1.jpg")))


async def test_labels_name_new_cached_and_precomputed_images(run, folder):
    (cached,) = json.loads((await run("put", "photos/1.jpg", "--json"))[1])
    np.save("3.npy", features_of(photo("deep/3.jpg")))
    for arguments in (
        "--label photos/1.jpg",
        "--label photos/2.jpg --name two",
        f"--label photos/deep/3.jpg --features 3.npy --encoder {cached['encoder']}",
    ):
        assert (await run("put", *arguments.split()))[::2] == (0, "")
    (folder / "query.jpg").write_bytes(photo("query"))
    matches = json.loads((await run("similar", "query.jpg", "--json"))[1])["similar"]
    names = {label["name"] for match in matches for label in match["labels"]}
    assert names == {"photos/1.jpg", "photos/2.jpg", "photos/deep/3.jpg"}


@pytest.mark.parametrize("arguments", [["-"], ["--features", "x.npy", "ab" * 32]])
async def test_label_requires_a_file_name(run, arguments):
    status, _, errors = await run("put", "--label", *arguments)
    assert status == 2
    assert "--label stores file names" in errors


async def test_skipped_files_are_reported_once(run, folder, monkeypatch):
    (folder / "photos/deep/a.livp").touch()
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)  # The progress bar walks the folder too.
    for command in (["put"], ["put", "--json"], ["encode", "-o", "out"], ["has"], ["rm"]):
        status, _, errors = await run(*command, "photos/deep")
        assert (status, errors.count("skipped 1 file not recognized as an image: 1 .livp\n")) == (0, 1)

"""Tests how command-line paths are expanded into images."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from edgecache.client.errors import Unreadable
from edgecache.client.images.files import are_all_missing, find_images
from edgecache.common import skipped_files
from edgecache.common.skipped_files import SkippedFiles

JPEG = b"\xff\xd8\xff and so on"


def find(*paths: Path | str) -> list[str]:
    """Return the image paths, with an error message in place of each unusable one."""
    return [
        result if isinstance(result, str) else f"{result.path}: {result}" for result in find_images(map(str, paths))
    ]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_explicit_path_is_always_included(folder: Path) -> None:
    (folder / "notes.txt").write_text("notes")
    assert find("notes.txt", "none.jpg", "-", "notes.txt") == ["notes.txt", "none.jpg", "-"]


def test_folder_order_is_deterministic(folder: Path) -> None:
    for name in ("b/2.jpg", "b/10.JPG", "a.png", "c.webp", "b/a/3.heic"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(JPEG)
    assert find(".") == ["./a.png", "./c.webp", "./b/10.JPG", "./b/2.jpg", "./b/a/3.heic"]
    assert find("b", "c.webp", "b/a") == ["b/10.JPG", "b/2.jpg", "b/a/3.heic", "c.webp"]


def test_non_images_in_a_folder_are_skipped(folder: Path) -> None:
    for name in (".DS_Store", "Thumbs.db", "notes.txt", "photo.jpg.xmp", "photo.npy", ".hidden.jpg", "film.mp4"):
        (folder / name).write_bytes(b"\0\0\0\x18ftypmp42 something else")
    for name in (".thumbnails", "@eaDir", "lost+found"):
        (folder / name).mkdir()
        (folder / name / "small.jpg").write_bytes(JPEG)
    os.mkfifo(folder / "pipe.jpg")
    os.mkfifo(folder / "pipe")
    (folder / "empty.jpg").touch()
    assert find(".") == ["./empty.jpg"]


@pytest.mark.parametrize(
    "start",
    [
        JPEG,
        b"\x89PNG\r\n\x1a\n....",
        b"RIFF\x10\0\0\0WEBPVP8 ",
        b"BM\x36\0\0\0\0\0\0\0\x36\0\0\0",
        b"\0\0\0\x18ftypheic\0\0\0\0",
        b"GIF89a..",
    ],
)
def test_image_without_extension_is_detected_by_magic_number(folder: Path, start: bytes) -> None:
    (folder / "645c5e83").write_bytes(start)
    (folder / "BMW prices").write_bytes(b"BMW prices of 2024")
    assert find(".") == ["./645c5e83"]


def test_symlinks_are_followed_without_looping(folder: Path) -> None:
    (folder / "photos" / "deep").mkdir(parents=True)
    (folder / "photos" / "1.jpg").write_bytes(JPEG)
    (folder / "elsewhere").mkdir()
    (folder / "elsewhere" / "2.jpg").write_bytes(JPEG)
    (folder / "photos" / "deep" / "up").symlink_to("../..")
    (folder / "photos" / "deep" / "more").symlink_to("../../elsewhere")
    (folder / "photos" / "itself").symlink_to("itself")
    assert find("photos") == ["photos/1.jpg", "photos/deep/more/2.jpg"]


def test_broken_symlink_is_reported(folder: Path) -> None:
    (folder / "gone.jpg").symlink_to("/nowhere/photo.jpg")
    (folder / "gone.txt").symlink_to("/nowhere/notes.txt")
    assert find(".") == ["./gone.jpg", "./gone.txt: broken symlink to /nowhere/notes.txt"]
    with pytest.raises(FileNotFoundError) as missing:
        (folder / "gone.jpg").read_bytes()
    assert str(Unreadable.from_os_error("gone.jpg", missing.value)) == "broken symlink to /nowhere/photo.jpg"


def test_unreadable_folder_does_not_stop_the_walk(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "a").mkdir()
    (folder / "b.jpg").write_bytes(JPEG)

    def listdir(path: str) -> list[str]:  # Simulate the error, because the tests may run as root.
        if path == "./a":
            raise PermissionError(13, "Permission denied", path)
        return ["b.jpg", "a"]

    monkeypatch.setattr(os, "listdir", listdir)
    assert find(".") == ["./b.jpg", "./a: Permission denied"]


def test_paths_count_as_missing_only_if_none_exists(folder: Path) -> None:
    (folder / "gone.jpg").symlink_to("/nowhere")
    assert are_all_missing(["photos/*.jpg", "typo.jpg"])
    assert not are_all_missing(["typo.jpg", "gone.jpg"])
    assert not are_all_missing(["-"])


def test_netpbm_is_found_by_extension_or_header(folder: Path) -> None:
    for name, data in {"a.PPM": b"", "b.pgm": b"", "c": b"P6\n640 480\n255\n", "d": b"P2 is a priority"}.items():
        (folder / name).write_bytes(data)
    assert find(".") == ["./a.PPM", "./b.pgm", "./c"]


def test_skipped_files_are_counted_unless_hidden_or_excluded(folder: Path) -> None:
    for name in ("a.jpg", "README", "b.livp", "c.LIVP", ".hidden", "d.xmp"):
        (folder / name).touch()
    skipped = SkippedFiles()
    assert list(find_images([".", str(folder)], exclude=["*.xmp"], skipped=skipped)) == ["./a.jpg"]
    assert skipped.summarize() == "skipped 3 files not recognized as images: 2 .livp, 1 without an extension"


def test_summary_of_skipped_files_is_short_and_printable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(skipped_files, "EXTENSIONS_MAX", 10)
    skipped = SkippedFiles()
    for extension in ("\x1b[2j\n", "x" * 200, *range(20), 19, 3):
        skipped.add(f"a.{extension}")
    assert skipped.summarize().endswith(r": 2 .3, 1 .\x1b[2j\x0a, 1 .xxx…xxxxxxxxxxx, 1 .0, 1 .1, 18 other")

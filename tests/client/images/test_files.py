"""What a command line means by the files and folders that it names."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from edgecache.client.images.files import Unreadable, are_missing, pictures

JPEG = b"\xff\xd8\xff and so on"


def found(*named: Path | str) -> list[str]:
    """Their pictures; of what cannot be used, why."""
    return [one if isinstance(one, str) else f"{one.path}: {one}" for one in pictures(map(str, named))]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_what_is_named_itself_is_tried_whatever_it_is(folder: Path) -> None:
    (folder / "notes.txt").write_text("notes")
    assert found("notes.txt", "none.jpg", "-", "notes.txt") == ["notes.txt", "none.jpg", "-"]


def test_a_folder_is_walked_in_the_same_order_each_time(folder: Path) -> None:
    for name in ("b/2.jpg", "b/10.JPG", "a.png", "c.webp", "b/a/3.heic"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(JPEG)
    assert found(".") == ["./a.png", "./c.webp", "./b/10.JPG", "./b/2.jpg", "./b/a/3.heic"]
    assert found("b", "c.webp", "b/a") == ["b/10.JPG", "b/2.jpg", "b/a/3.heic", "c.webp"]


def test_what_is_clearly_no_picture_is_left_out_of_a_folder(folder: Path) -> None:
    for name in (".DS_Store", "Thumbs.db", "notes.txt", "photo.jpg.xmp", "photo.npy", ".hidden.jpg", "film.mp4"):
        (folder / name).write_bytes(b"\0\0\0\x18ftypmp42 something else")
    for name in (".thumbnails", "@eaDir", "lost+found"):
        (folder / name).mkdir()
        (folder / name / "small.jpg").write_bytes(JPEG)
    os.mkfifo(folder / "pipe.jpg")
    os.mkfifo(folder / "pipe")
    (folder / "empty.jpg").touch()
    assert found(".") == ["./empty.jpg"]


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
def test_a_picture_without_a_picture_s_name_is_known_by_how_it_begins(folder: Path, start: bytes) -> None:
    (folder / "645c5e83").write_bytes(start)
    (folder / "BMW prices").write_bytes(b"BMW prices of 2024")
    assert found(".") == ["./645c5e83"]


def test_links_are_followed_and_circles_end(folder: Path) -> None:
    (folder / "photos" / "deep").mkdir(parents=True)
    (folder / "photos" / "1.jpg").write_bytes(JPEG)
    (folder / "elsewhere").mkdir()
    (folder / "elsewhere" / "2.jpg").write_bytes(JPEG)
    (folder / "photos" / "deep" / "up").symlink_to("../..")
    (folder / "photos" / "deep" / "more").symlink_to("../../elsewhere")
    (folder / "photos" / "itself").symlink_to("itself")
    assert found("photos") == ["photos/1.jpg", "photos/deep/more/2.jpg"]


def test_a_picture_behind_a_dead_link_is_missed_and_said_in_plain_words(folder: Path) -> None:
    (folder / "gone.jpg").symlink_to("/nowhere/photo.jpg")
    (folder / "gone.txt").symlink_to("/nowhere/notes.txt")
    assert found(".") == ["./gone.jpg"]
    with pytest.raises(FileNotFoundError) as missing:
        (folder / "gone.jpg").read_bytes()
    assert str(Unreadable.of("gone.jpg", missing.value)) == "a link to /nowhere/photo.jpg, which is not there"


def test_a_folder_that_cannot_be_read_costs_only_itself(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "a").mkdir()
    (folder / "b.jpg").write_bytes(JPEG)

    def listdir(path: str) -> list[str]:  # as for other users than root, which the tests may run as
        if path == "./a":
            raise PermissionError(13, "Permission denied", path)
        return ["b.jpg", "a"]

    monkeypatch.setattr(os, "listdir", listdir)
    assert found(".") == ["./b.jpg", "./a: Permission denied"]


def test_only_paths_none_of_which_is_there_are_a_slip_of_the_keyboard(folder: Path) -> None:
    (folder / "gone.jpg").symlink_to("/nowhere")
    assert are_missing(["photos/*.jpg", "typo.jpg"])
    assert not are_missing(["typo.jpg", "gone.jpg"])
    assert not are_missing(["-"])

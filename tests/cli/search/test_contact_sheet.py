"""`edgecache similar --sheet`."""

import errno
import os
from datetime import datetime
from types import SimpleNamespace

import pytest
from edgecache import Client
from edgecache.cli.search import contact_sheet, sheet_images
from edgecache.client.similarity import SimilarMatch
from edgecache.common import atomic_write
from edgecache.protocol.keys import digest_of
from edgecache.protocol.labels import ImageLabel
from PIL import Image

from tests.tables import for_each

COLORS = {"red": (255, 0, 0), "lime": (0, 255, 0), "blue": (0, 0, 255), "yellow": (255, 255, 0)}
SEARCH = "similar", "--text", "a color", "--sheet", "sheet.png"


@pytest.fixture
async def tiles(run, tmp_path, monkeypatch):
    """Label a file of each color, and provide the name and placeholder of each tile that gets drawn."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "photos").mkdir()
    for name in COLORS:
        Image.new("RGB", (40, 30), name).save(f"photos/{name}.png")
    assert (await run("put", "--label", "photos"))[0] == 0
    drawn = {}

    def draw_sheet(tiles, *arguments):
        drawn.update({tile.name: tile.picture if isinstance(tile.picture, str) else None for tile in tiles})
        return contact_sheet.draw_sheet(tiles, *arguments)

    monkeypatch.setattr(sheet_images, "draw_sheet", draw_sheet)
    return drawn


def colors_of(path):
    with Image.open(path) as sheet:
        frequent = {color for count, color in sheet.getcolors(1 << 20) if count > 10_000}
    return {name for name, color in COLORS.items() if color in frequent}


@pytest.mark.slow
async def test_only_unchanged_files_are_drawn_from_any_directory(run, tiles, tmp_path, monkeypatch):
    (tmp_path / "photos/lime.png").unlink()
    Image.new("RGB", (40, 31), "lime").save("photos/blue.png")
    monkeypatch.chdir("photos")
    status, output, errors = await run(*SEARCH)
    assert (status, output) == (await run(*SEARCH[:3]))[:2]
    assert "wrote sheet.png; this device has no picture for 2 of 4 results" in errors
    assert (tiles["lime.png"], tiles["blue.png"]) == ("File is missing", "File has changed")
    assert colors_of("sheet.png") == {"red", "yellow"}


async def test_each_result_without_a_picture_says_why(run, node, tiles, tmp_path):
    os.mkfifo("pipe.jpg")
    (tmp_path / "text.jpg").write_bytes(b"0")
    labels = [
        {"name": "text.jpg"},
        {"name": "pipe.jpg"},
        {"name": "far.jpg", "uri": "file://other-host/nowhere/far.jpg"},
        {"camera": "door", "time": 1_800_000_000},
        {"name": "door.mp4 at 2.5 s"},
        {"name": "\x1b[2J\n" + "long " * 40},
        None,
    ]
    async with Client(node.url) as cache:
        for number, label in enumerate(labels):
            (tmp_path / "image.jpg").write_bytes(b"%d" % number)
            await run("put", "image.jpg")
            if label:
                await cache.label(digest_of(b"%d" % number).hex(), **label)
    assert (await run(*SEARCH, "-k", "20"))[0] == 0
    assert {name: reason for name, reason in tiles.items() if reason} == {
        "text.jpg": "File cannot be decoded",
        "pipe.jpg": "File is missing",
        "other-host:/nowhere/far.jpg": "On another device",
        "door": "Video frames are not stored",
        "door.mp4 at 2.5 s": "Video frames are not stored",
        labels[5]["name"]: "File is missing",
        "(no label)": "File is unknown",
    }


async def test_partial_result_is_marked_on_the_sheet(run, node, cluster, tiles):
    await run(*SEARCH[:-1], "whole.png")
    with cluster.refusing_connections(await cluster.add_peer(node)):
        assert (await run(*SEARCH))[0] == 1
    with Image.open("whole.png") as whole, Image.open("sheet.png") as partial:
        assert partial.height > whole.height


@for_each(
    ("flags", "message"),
    [
        (["--sheet", "sheet.jpg"], "expected a name that ends in .png"),
        (["--sheet", "nowhere/sheet.png"], "there is no directory nowhere"),
        (["--sheet", "sheet.png", "-k", "101"], "at most 100 results"),
        (["--sheet", "photos/red.png"], "would overwrite the query or a result"),
        (["--sheet", "photos/blue.png"], "would overwrite the query or a result"),
    ],
)
async def test_unusable_sheet_is_an_error(run, tiles, flags, message):
    status, _, errors = await run("similar", "photos/red.png", *flags)
    assert (status, tiles) == (2, {})
    assert message in errors


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
async def test_full_disk_is_not_reported_as_success(run, tiles, tmp_path):
    (tmp_path / "sheet.png").symlink_to("/dev/full")
    status, _, errors = await run(*SEARCH)
    assert (status, errors.splitlines()[-1]) == (2, "edgecache: sheet.png: No space left on device")


async def test_failed_write_keeps_the_previous_sheet(run, tiles, tmp_path, monkeypatch):
    def fail(_):
        raise OSError(errno.ENOSPC, "No space left on device")

    (tmp_path / "sheet.png").write_bytes(b"previous")
    before = set(tmp_path.iterdir())
    monkeypatch.setattr(atomic_write, "os", SimpleNamespace(open=os.open, fsync=fail))
    status, _, errors = await run(*SEARCH)
    assert (status, errors.splitlines()[-1]) == (2, "edgecache: sheet.png: No space left on device")
    assert ((tmp_path / "sheet.png").read_bytes(), set(tmp_path.iterdir())) == (b"previous", before)


@pytest.mark.parametrize("name", ["door.mp4 at 2.5 s", "frames/1.jpg"])
async def test_video_frame_shows_its_camera_and_time(name):
    match = SimilarMatch("0" * 64, 0.5, [ImageLabel(name, "door", datetime(2026, 3, 1, 9).timestamp())])
    tile = await sheet_images._create_tile(match, ())
    assert (tile.name, tile.sighting) == (name, "door 2026-03-01 09:00:00")

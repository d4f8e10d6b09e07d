"""The pictures of `edgecache browse`."""

import asyncio
import io

import pytest
from edgecache.cli.search import previews
from edgecache.protocol.api import SimilarImage
from edgecache.protocol.keys import digest_of, format_digest
from edgecache.protocol.labels import ImageLabel
from PIL import ExifTags, Image


def remember(renderer, path):
    digest = format_digest(digest_of(path.read_bytes()))
    renderer.remember([SimilarImage(digest, 1.0, [ImageLabel(str(path))])])
    return digest


@pytest.mark.slow
@pytest.mark.parametrize("name", ["turned.jpg", "turned.heic"])
async def test_preview_is_small_upright_and_without_metadata(tmp_path, name):
    image, exif, renderer = Image.new("RGB", (600, 400)), Image.Exif(), previews.Previews()
    image.paste("white", (0, 0, 300, 400))
    exif[ExifTags.Base.Orientation] = 6
    if name.endswith(".heic"):
        image = pytest.importorskip("pillow_heif").from_pillow(image)
    image.save(tmp_path / name, exif=exif.tobytes())
    preview = Image.open(io.BytesIO((await renderer.render(remember(renderer, tmp_path / name), "small")).jpeg))
    assert (preview.size, dict(preview.getexif())) == ((360, 540), {})
    assert preview.getpixel((350, 10))[0] > 200 > preview.getpixel((10, 530))[0]


async def test_cached_preview_ends_with_its_file(tmp_path):
    renderer, path = previews.Previews(), tmp_path / "a.png"
    Image.new("RGB", (5000, 1)).save(path)
    digest = remember(renderer, path)
    assert isinstance(await renderer.render(digest, "small"), previews.Preview)
    path.write_text("no image")
    assert await renderer.render(digest, "small") == "File has changed"
    assert await renderer.render(remember(renderer, path), "small") == "File cannot be decoded"


async def test_oldest_results_and_previews_are_forgotten(tmp_path, monkeypatch):
    monkeypatch.setattr(previews, "RESULTS_MAX", 2)
    renderer, digests = previews.Previews(), []
    for color in ("red", "green", "blue"):
        Image.new("RGB", (8, 8), color).save(tmp_path / f"{color}.png")
        digests.append(remember(renderer, tmp_path / f"{color}.png"))
    assert await renderer.render(digests[0], "small") == "Search again to see this picture"
    first = (await renderer.render(digests[1], "small")).jpeg
    monkeypatch.setattr(previews, "CACHE_BYTES_MAX", len(first) + 100)
    assert (await renderer.render(digests[1], "small")).jpeg is first
    await renderer.render(digests[2], "small")
    assert (await renderer.render(digests[1], "small")).jpeg is not first


async def test_hung_share_frees_its_slot(tmp_path, monkeypatch):
    renderer = previews.Previews()
    (tmp_path / "a.jpg").touch()
    monkeypatch.setattr(previews, "find_picture", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(previews, "READ_TIMEOUT_S", 0.001)
    for _ in range(previews.RENDERS_MAX + 1):
        assert "not read within" in await renderer.render(remember(renderer, tmp_path / "a.jpg"), "small")

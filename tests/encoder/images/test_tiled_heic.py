"""FFmpeg gives the pixels of the installed libheif, which also decodes whatever FFmpeg does not."""

from __future__ import annotations

import io
import random
import sys

import numpy as np
import pytest
from edgecache.encoder.allotment import Allotment, use_allotment
from edgecache.encoder.images.decoding import decode_as_stored, decode_image
from edgecache.encoder.images.heif_items import HeifItems
from edgecache.encoder.images.pixel_reader import TiledImage
from edgecache.encoder.images.resize import resize_image
from edgecache.encoder.native import kernels
from edgecache.protocol.errors import ImageError, ImageTooLarge
from PIL import Image

from .helpers import noise, saved

av = pytest.importorskip("av")
pillow_heif = pytest.importorskip("pillow_heif")
pytestmark = pytest.mark.skipif(len(kernels.NAMES) == 1, reason="needs the C extension")


def make_heic(size=(120, 100), orientation=1, channels=3, preset="ultrafast", **options):
    """Return a tiled file whose colors are saturated enough to need clamping."""
    pillow_heif.register_heif_opener()
    image = Image.fromarray(noise(size[1] // 3, size[0] // 3, channels)).resize(size)
    exif = Image.Exif()
    exif[0x0112] = orientation
    options = {"tile_size": 64, "quality": 50} | options
    return saved(image, "HEIF", exif=exif.tobytes(), enc_params={"preset": preset}, **options)


@pytest.fixture(scope="module")
def heic():
    file = make_heic()
    assert uses_ffmpeg(file)
    return file


def uses_ffmpeg(file):
    return isinstance(decode_as_stored(file)[0], TiledImage)


def decode_or_fail(file):
    try:
        image = decode_image(file)
    except ImageError as error:
        return type(error)
    return image.size, image.tobytes()


def matches_libheif(file):
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "av", None)
        expected = decode_or_fail(file)
    return decode_or_fail(file) == expected


@pytest.mark.parametrize("seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(4, 48))])
def test_pixels_and_their_resize_equal_those_of_libheif(seed):
    generator = random.Random(seed)
    file = make_heic(
        (2 * generator.randint(48, 96), 2 * generator.randint(48, 96)),
        orientation=(1, 3, 6, 8)[seed % 4],
        matrix_coefficients=(1, 2, 5, 6)[(seed + seed // 4) % 4],
        preset=generator.choice(["ultrafast", "medium"]),
        quality=generator.randint(10, 95),
    )
    expected = Image.open(io.BytesIO(file)).convert("RGB")
    np.testing.assert_array_equal(decode_image(file), expected)
    with use_allotment(Allotment(threads=1)):
        image, transpose = decode_as_stored(file)
    assert isinstance(image, TiledImage)
    for size in ((20, 90), (90, 20)):
        for resample in (Image.Resampling.BICUBIC, Image.Resampling.LANCZOS):
            box = generator.uniform(0, 40), generator.uniform(0, 40), generator.uniform(70, 96), expected.height
            resized = resize_image(image, size, resample, box, transpose)
            np.testing.assert_array_equal(resized, resize_image(expected, size, resample, box))


@pytest.mark.parametrize("matrix", [1, 6])
def test_colors_may_be_declared_only_in_the_bitstream_as_on_an_iphone(matrix):
    file = make_heic(matrix_coefficients=matrix).replace(b"colrnclx", b"colrprof")
    assert uses_ffmpeg(file)
    assert matches_libheif(file)


@pytest.mark.parametrize(
    "options",
    [
        {"tile_size": 0},
        {"size": (121, 100)},
        {"size": (66, 66)},  # The tiles have almost four times the pixels that were reserved.
        {"orientation": 2},
        {"channels": 4},
        {"chroma": 444},
        {"full_range_flag": 0},
        {"matrix_coefficients": 9},
    ],
    ids=str,
)
def test_unusual_files_are_left_to_libheif(options):
    assert not uses_ffmpeg(make_heic(**options))


def test_libheif_decodes_without_pyav(heic, monkeypatch):
    monkeypatch.setitem(sys.modules, "av", None)
    assert not uses_ffmpeg(heic)


def test_libheif_decodes_without_the_c_extension(heic, monkeypatch):
    monkeypatch.setattr(kernels, "NAMES", ("numpy",))
    assert not uses_ffmpeg(heic)


def test_libheif_judges_a_tile_that_ffmpeg_rejects(heic):
    items = HeifItems(heic)
    tile = items.read(items.inputs[items.primary][-1])
    assert matches_libheif(heic.replace(tile, tile[:6] + b"\x80\x01" + tile[8:]))  # Names a missing parameter set.


def test_damaged_container_gives_the_result_of_libheif(heic):
    items = HeifItems(heic)
    configuration = dict(items.properties[items.inputs[items.primary][0]])[b"hvcC"]
    start = heic.index(configuration)
    offsets = [*range(start), *range(start + len(configuration), heic.index(b"mdat"))]
    generator = random.Random(0)
    for offset in generator.sample(offsets, 100):
        damaged = bytearray(heic)
        damaged[offset] ^= 1 << generator.randrange(8)
        assert matches_libheif(bytes(damaged)), offset


def test_size_is_checked_before_ffmpeg_runs(heic, monkeypatch):
    monkeypatch.setattr("edgecache.encoder.images.draft.PIXELS_MAX", 120 * 100 - 1)
    monkeypatch.setattr(av, "Packet", lambda _: pytest.fail("a tile was decoded"))
    with pytest.raises(ImageTooLarge):
        decode_image(heic)

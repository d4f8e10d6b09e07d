"""Tests for flawed image files, in the node's decoder and in the client's."""

import io

import numpy as np
import pytest
from edgecache.client.images.pillow import copy_image
from edgecache.common import jpeg
from edgecache.encoder.images.decoding import decode_image
from edgecache.protocol.errors import UndecodableImage
from PIL import Image

from ..encoder.tiffs import DEFLATE, PLAIN, tiff
from .jpegs import KINDS, PHOTO, save


def decode_in_client(data):
    return copy_image(Image.open(io.BytesIO(data))).image


@pytest.mark.parametrize("decode", [decode_image, decode_in_client])
@pytest.mark.parametrize("mode", ["RGB", "L", "CMYK"])
@pytest.mark.parametrize("kind", KINDS)
def test_file_without_end_marker_has_the_same_pixels(kind, mode, decode):
    whole = save(PHOTO.convert(mode), **KINDS[kind])
    for data in (whole[:-1], whole[:-2], whole[:-2] + bytes(100)):
        assert np.array_equal(decode(data), decode(whole))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_file_truncated_at_any_offset_is_refused(kind):
    whole = save(PHOTO.resize((24, 24)), **KINDS[kind])
    assert (b"\xff\xd0" in whole) == ("restarts" in kind)
    for end in range(len(whole) - 2):
        with pytest.raises(UndecodableImage):
            decode_image(whole[:end])


@pytest.mark.parametrize("kind", KINDS)
def test_truncation_is_detected_even_if_a_reduced_size_would_hide_it(kind):
    whole = save(**KINDS[kind])
    assert decode_image(whole[:-2], 1).tobytes() == decode_image(whole, 1).tobytes()
    assert decode_image(whole[:-2], 1).size == (6, 4)
    with pytest.raises(UndecodableImage):
        decode_image(whole[:-22], 1)


def test_end_marker_of_a_thumbnail_is_ignored():
    exif = Image.Exif()
    exif[0x0112], exif[0x927C] = 6, save()
    whole = save(exif=exif, progressive=True)
    assert decode_image(whole[:-2]).size == (32, 48)
    with pytest.raises(UndecodableImage):
        decode_image(whole[:-20])


def test_unwritten_part_of_a_preallocated_progressive_file_is_not_image_data():
    with pytest.raises(UndecodableImage):
        decode_image(save(progressive=True)[:-50] + bytes(5000))


def test_client_refuses_truncated_file_and_closes_a_complete_one(tmp_path):
    whole = save(progressive=True)
    with pytest.raises(UndecodableImage):
        decode_in_client(whole[:-20])
    (tmp_path / "photo.jpg").write_bytes(whole[:-2])
    image = Image.open(tmp_path / "photo.jpg")
    file = image.fp
    assert copy_image(image).image.tobytes() == image.tobytes() == decode_image(whole).tobytes()
    assert file.closed


def test_file_with_too_many_segments_is_not_repaired():
    whole = save(progressive=True)
    padded = whole[:2] + b"\xff\xfe\0\2" * jpeg.SEGMENTS_MAX + whole[2:]
    assert decode_image(padded).size == PHOTO.size
    with pytest.raises(UndecodableImage):
        decode_image(padded[:-2])


SHORT_SEGMENTS = {
    "JFIF": (0xE0, b"JFIF\0"),
    "ICC": (0xE2, b"ICC_PROFILE\0"),
    "Photoshop": (0xED, b"Photoshop 3.0\x008BIM\x04\x04"),
    "Adobe": (0xEE, b"Adobe"),
}


def insert_segment(data, marker, body):
    return data[:2] + bytes([0xFF, marker]) + (len(body) + 2).to_bytes(2, "big") + body + data[2:]


@pytest.mark.parametrize("decode", [decode_image, jpeg.load_upright])
@pytest.mark.parametrize("mode", ["RGB", "L", "CMYK"])
@pytest.mark.parametrize("segment", SHORT_SEGMENTS)
def test_short_segment_changes_neither_colors_nor_orientation(segment, mode, decode):
    exif = Image.Exif()
    exif[0x0112] = 6
    whole = save(PHOTO.convert(mode), exif=exif)
    flawed = insert_segment(whole, *SHORT_SEGMENTS[segment])
    assert np.array_equal(decode(flawed), decode(whole))
    assert np.array_equal(decode(flawed[:-2]), decode(whole))


def test_segments_that_determine_the_color_space_survive_the_repair():
    ycbcr = save(PHOTO)
    says_rgb = 0xEE, b"Adobe\0\x64" + bytes(5)
    overruled = insert_segment(ycbcr, *says_rgb)  # The JFIF segment takes precedence.
    rgb = insert_segment(ycbcr.replace(b"JFIF", b"none"), *says_rgb)
    assert not np.array_equal(decode_image(overruled), decode_image(rgb))
    for whole in overruled, rgb:
        assert np.array_equal(decode_image(insert_segment(whole, *SHORT_SEGMENTS["ICC"])), decode_image(whole))


@pytest.mark.parametrize("decode", [decode_image, jpeg.load_upright])
@pytest.mark.parametrize("compression", [PLAIN, DEFLATE])
@pytest.mark.parametrize(("bits", "indices"), [(8, b"\x01\x0f"), (4, b"\x1f")])
@pytest.mark.parametrize("scale", [1, 256, 257])
def test_tiff_palette_may_have_8_or_16_bits(scale, bits, indices, compression, decode):
    colors = np.zeros((2**bits, 3), int)
    colors[[1, 15]] = (255, 128, 0), (1, 2, 3)
    palette = tuple((scale * colors).T.ravel().tolist())
    data = tiff((2, 1), indices, bits, compression=compression, photometric=3, palette=palette)
    assert np.asarray(decode(data).convert("RGB")).tolist() == [[[255, 128, 0], [1, 2, 3]]]


def test_dark_16_bit_palette_stays_dark():
    data = tiff((2, 1), b"\0\1", 8, photometric=3, palette=(255, 256, *[0] * 766))
    assert np.asarray(decode_image(data)).tolist() == [[[0, 0, 0], [1, 0, 0]]]

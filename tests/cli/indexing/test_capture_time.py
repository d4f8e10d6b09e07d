"""The time of a photograph comes from its EXIF data, or else from its file."""

import os
from datetime import datetime

import pytest
from edgecache.cli.indexing.capture_time import choose_label_time, find_capture_time
from PIL import Image

MODIFIED_S = 1_500_000_000
TAKEN = "2020:06:01 12:00:00"


def read_capture_time(path, data):
    return choose_label_time(path, find_capture_time(data))


def save(path, tags, endian="<"):
    exif = Image.Exif()
    exif.endian = endian
    exif[0x8769] = tags
    Image.new("RGB", (8, 8)).save(path, exif=exif.tobytes())
    os.utime(path, (MODIFIED_S, MODIFIED_S))
    return str(path), path.read_bytes()


@pytest.mark.parametrize("endian", "<>")
@pytest.mark.parametrize("suffix", ["jpg", "png", "webp", "tiff", "avif"])
def test_original_time_is_read_with_its_offset(tmp_path, suffix, endian):
    if f".{suffix}" not in Image.registered_extensions():
        pytest.skip(f"Pillow cannot write {suffix}")
    file = save(tmp_path / f"a.{suffix}", {0x9003: TAKEN, 0x9011: "+02:00", 0x9004: "2021:01:01 00:00:00"}, endian)
    assert read_capture_time(*file) == datetime.fromisoformat("2020-06-01T10:00+00:00").timestamp()


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        ({0x9003: TAKEN}, datetime(2020, 6, 1, 12).timestamp()),
        ({0x9003: "0000:00:00 00:00:00", 0x9004: TAKEN, 0x9012: "   :  "}, datetime(2020, 6, 1, 12).timestamp()),
        ({0x9003: "yesterday"}, MODIFIED_S),
        ({}, MODIFIED_S),
        ({0x9003: "1950:01:01 00:00:00"}, 0),
        ({0x9003: "1970:01:01 00:00:00", 0x9011: "+02:00"}, 0),
        ({0x9003: "2200:01:01 00:00:00"}, 2**32),
    ],
)
def test_missing_and_invalid_times(tmp_path, tags, expected):
    assert read_capture_time(*save(tmp_path / "a.jpg", tags)) == expected


def test_truncated_or_damaged_exif_never_raises(tmp_path):
    path, data = save(tmp_path / "a.jpg", {0x9003: TAKEN})
    variants = [variant for at in range(150) for variant in (data[:at], data[:at] + b"\xff" + data[at + 1 :])]
    assert {read_capture_time(path, each) for each in variants} == {MODIFIED_S, datetime(2020, 6, 1, 12).timestamp()}


@pytest.mark.parametrize("endian", "<>")
def test_heif_item_needs_no_exif_marker(tmp_path, endian):
    _, jpeg = save(tmp_path / "a.jpg", {0x9003: TAKEN}, endian)
    heif = b"\0\0\0\x18ftypheic infe Exif\0\0 mdat" + bytes(4) + jpeg.partition(b"Exif\0\0")[2]
    assert find_capture_time(heif) == datetime(2020, 6, 1, 12)


def test_jpeg_is_searched_up_to_its_pixels(tmp_path):
    _, dated = save(tmp_path / "a.jpg", {0x9003: TAKEN})
    _, undated = save(tmp_path / "b.jpg", {})
    large_segment = b"\xff\xe2\xff\xfe" + b"\xff\xda" * 32766
    assert find_capture_time(dated[:2] + 5 * large_segment + dated[2:]) == datetime(2020, 6, 1, 12)
    assert find_capture_time(dated[:2] + 2000 * b"\xff\xfe\0\2" + dated[2:]) == datetime(2020, 6, 1, 12)
    assert find_capture_time(undated + dated) is None

"""libspng and Pillow give the same pixels, or the same error, for every file."""

import io
import random
import struct
import sys
import zlib

import numpy as np
import pytest
from edgecache.encoder.images import decoding, plain_png
from edgecache.encoder.images.preprocessing import preprocess_image
from edgecache.encoder.presets import PRESETS
from edgecache.protocol.errors import ImageError
from PIL import Image

from tests.seeds import soaked

pytest.importorskip("pyspng")

UPSIDE_DOWN = b"MM\0*\0\0\0\x08\0\x01\x01\x12\0\x03\0\0\0\x01\0\x03\0\0\0\0\0\0"
METADATA = [
    (b"gAMA", struct.pack(">I", 22_000)),
    (b"sBIT", b"\3\3\3\3"),
    (b"bKGD", bytes(6)),
    (b"tEXt", b"Title\0a screenshot"),
    (b"eXIf", UPSIDE_DOWN),
    (b"tRNS", bytes(6)),
    (b"acTL", struct.pack(">II", 1, 0)),
]


def assemble(chunks):
    framed = (
        struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data)) for kind, data in chunks
    )
    return b"\x89PNG\r\n\x1a\n" + b"".join(framed)


def make_chunks(rng, has_metadata=True):
    """Return a file with every row filter, its pixels in several chunks, and metadata on either side of them."""
    width, height, channels = rng.randint(1, 70), rng.randint(1, 40), rng.choice([3, 4])
    rows = np.frombuffer(rng.randbytes(height * width * channels), np.uint8).reshape(height, width, channels).copy()
    filters = [rng.randrange(5) for _ in rows]
    if channels == 4 and (alpha := rng.choice([None, 0, 255, 255])) is not None:
        rows[..., 3], filters = alpha, [0] * height
    stream = zlib.compress(b"".join(bytes([kind]) + row.tobytes() for kind, row in zip(filters, rows, strict=True)))
    cut = rng.randrange(len(stream))
    before, after = ([each for each in METADATA if has_metadata and rng.random() < p] for p in (0.15, 0.03))
    header = struct.pack(">IIBB3x", width, height, 8, 2 if channels == 3 else 6)
    return [(b"IHDR", header), *before, (b"IDAT", stream[:cut]), (b"IDAT", stream[cut:]), *after, (b"IEND", b"")]


def decode(file):
    try:
        pixels = preprocess_image(*interleave(decoding.decode_as_stored(file)))
        image = decoding.decode_image(file)
    except ImageError as error:
        return type(error), str(error)
    return image.mode, image.size, image.tobytes(), pixels.tobytes()


def interleave(decoded):
    return decoded[0], PRESETS["dinov2-small"].preprocessing, decoded[1]


def assert_agree(file, monkeypatch):
    ours = decode(file)
    with monkeypatch.context() as patch:
        patch.setattr(plain_png, "_open_library", lambda: None)
        assert ours == decode(file)


@pytest.mark.parametrize("seed", [0, *soaked(range(1, 4))])
def test_pixels_are_those_of_pillow(seed, monkeypatch):
    rng = random.Random(seed)
    for _ in range(50):
        assert_agree(assemble(make_chunks(rng)), monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_damaged_file_has_the_outcome_of_pillow(seed, monkeypatch):
    rng = random.Random(seed)
    for _ in range(100):
        chunks = make_chunks(rng)
        kind, data = chunks[index := rng.randrange(len(chunks) - 1)]
        at = rng.randrange(len(data) + 1)
        chunks[index] = kind, data[:at] + rng.randbytes(1) + data[at + rng.choice([0, 1, 1, 9999]) :]
        file = assemble(chunks)
        if kind != b"IHDR" or at > 7:  # A larger size would only make the test slow.
            assert_agree(file[: rng.choice([None, None, -12, -20])], monkeypatch)


def test_ordinary_files_use_libspng_if_it_is_installed(monkeypatch):
    rng = random.Random(0)
    files = [assemble(make_chunks(rng, has_metadata=False)) for _ in range(10)]
    assert all(plain_png.read_plain_png(Image.open(io.BytesIO(file)), file) for file in files)
    monkeypatch.setitem(sys.modules, "pyspng._pyspng_c", None)
    assert plain_png._open_library.__wrapped__() is None

"""PPM and PGM files, binary and plain, with any white level."""

import numpy as np
import pytest
from edgecache.encoder.images.decoding import decode_image
from edgecache.protocol.errors import ImageTooLarge, UndecodableImage, UnsupportedImage


def write(kind, samples, white):
    header = f"P{kind}\n# a comment\n{samples.shape[1]} {samples.shape[0]}\n{white}\n".encode()
    if kind < 5:
        return header + " ".join(map(str, samples.flat)).encode()
    return header + samples.astype(">u2" if white > 255 else "u1").tobytes()


@pytest.mark.parametrize("white", [15, 255, 1023, 65_535])
@pytest.mark.parametrize(("kind", "bands"), [(2, 1), (3, 3), (5, 1), (6, 3)])
def test_samples_are_relative_to_the_white_level(kind, bands, white):
    samples = np.linspace(0, 0.4 * white, 6 * bands).astype(int).reshape(2, 3, bands)
    image = decode_image(write(kind, samples, white))
    assert image.mode == "RGB"
    assert np.abs(np.asarray(image) - samples * 255 / white).max() < 0.51


@pytest.mark.parametrize(("kind", "bands"), [(2, 1), (5, 1), (6, 3)])
def test_narrow_range_is_stretched(kind, bands):
    samples = np.repeat([[[29_000], [29_400], [31_000]]], bands, axis=2)
    assert np.asarray(decode_image(write(kind, samples, 65_535)))[0, :, 0].tolist() == [0, 51, 255]


@pytest.mark.parametrize(
    ("file", "error"),
    [
        (b"P6 2 2 1023 short", UndecodableImage),
        (b"P5 1 1 0 x", UndecodableImage),
        (b"P2 2 2 255 1 2 3", UndecodableImage),
        (b"PyRGBA 1 1 255 abcd", UndecodableImage),
        (b"P6 50000 50000 1023 ", ImageTooLarge),
        (b"P4 8 1 x", UnsupportedImage),
    ],
)
def test_bad_files_are_rejected(file, error):
    with pytest.raises(error):
        decode_image(file)

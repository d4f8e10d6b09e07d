"""Tests for fitting linear maps between encoders."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import pytest
from edgecache.encoder.workbench import cli
from edgecache.encoder.workbench.fit import fit
from edgecache.protocol import conversion
from edgecache.protocol.errors import ImageError, InvalidValue, UndecodableImage
from edgecache.protocol.keys import EncoderIdentity
from numpy.typing import NDArray

pytestmark = pytest.mark.soak

PHOTOS = Path(__file__).parents[3] / "docs" / "photos"
IMAGES = [b"image %d" % number for number in range(60)]
ROTATION = np.linalg.qr(np.random.default_rng(1).normal(size=(8, 8)))[0]


class _Encoder:
    """Features that are a function of the image's bytes."""

    def __init__(self, version: str, change: Callable[[NDArray[np.float64]], NDArray[np.float64]], tokens: int = 4):
        self.identity = EncoderIdentity("camera", version, version.encode().ljust(32))
        self.shape = (tokens, 8)
        self._change = change

    def encode_batch(self, images: Sequence[bytes]) -> list[NDArray[np.float32] | ImageError]:
        return [self._encoded(image) for image in images]

    def _encoded(self, image: bytes) -> NDArray[np.float32] | ImageError:
        if image == b"broken":
            return UndecodableImage("broken")
        features = np.random.default_rng(list(image)).normal(size=self.shape)
        return self._change(features).astype(np.float32)


def test_a_rotation_and_a_shift_are_fitted_exactly() -> None:
    old, new = _Encoder("1", lambda features: features), _Encoder("2", lambda features: features @ ROTATION + 3)
    fitted = fit(old, new, [b"broken", *IMAGES], 0.99)
    assert (fitted.source, fitted.target, fitted.pairs) == (old.identity, new.identity, 12)
    assert fitted.fidelity > 0.9999
    (tokens,), (expected,) = old.encode_batch([b"another"]), new.encode_batch([b"another"])
    assert isinstance(tokens, np.ndarray)
    assert isinstance(expected, np.ndarray)
    assert np.allclose(fitted.apply(tokens), expected, atol=0.05)


def test_a_map_that_is_wrong_for_unseen_images_is_refused() -> None:
    with pytest.raises(InvalidValue, match=r"cosine of -?0\.\d+ on a held-out image"):
        fit(
            _Encoder("1", lambda features: features),
            _Encoder("2", lambda features: np.sin(40 * features)),
            IMAGES,
            0.95,
        )


def test_a_constant_column_does_not_break_the_fit() -> None:
    flat = _Encoder("1", lambda features: features * [1, 1, 1, 1, 1, 1, 1, 0])
    assert fit(flat, _Encoder("2", lambda features: features * [1, 1, 1, 1, 1, 1, 0, 0]), IMAGES, 0.99).fidelity > 0.999


def test_token_mismatch_and_too_few_images_are_rejected() -> None:
    old = _Encoder("1", lambda features: features)
    with pytest.raises(InvalidValue, match="produces 4 tokens but camera@2 produces 5"):
        fit(old, _Encoder("2", lambda features: features, tokens=5), IMAGES, 0.9)
    with pytest.raises(InvalidValue, match="39 readable images, at least 40"):
        fit(old, _Encoder("2", lambda features: features), [*IMAGES[:39], b"broken"], 0.9)


def test_the_command_line_fits_a_map_and_writes_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "map.safetensors"
    command = ["fit", "--from", "edgecache/tiny", "--to", "edgecache/tiny", "--images", str(PHOTOS), "--out", str(out)]
    assert cli.main(command) == 1  # six photographs
    assert "6 readable images, at least 40" in capsys.readouterr().err
    module = "module:tests.encoder.workbench.test_fit:"
    images = tmp_path / "images"
    images.mkdir()
    for number, image in enumerate(IMAGES):
        (images / f"{number}.png").write_bytes(image)
    command = ["fit", "--from", f"{module}old", "--to", f"{module}new", "--images", str(images), "--out", str(out)]
    assert cli.main(command) == 0
    assert "camera@1 to camera@2, cosine 1.0000 on average" in capsys.readouterr().out
    assert conversion.load(out).pairs == 12
    assert cli.main([*command, "--min-cosine", "2"]) == 1
    assert "min-cosine 2.0: expected a value between -1 and 1" in capsys.readouterr().err


def old() -> _Encoder:
    return _Encoder("1", lambda features: features)


def new() -> _Encoder:
    return _Encoder("2", lambda features: features @ ROTATION)

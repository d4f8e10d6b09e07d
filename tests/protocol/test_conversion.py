"""Linear conversions between encoders, and their file format."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from edgecache.protocol import conversion
from edgecache.protocol.conversion import Conversion
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import EncoderIdentity

OLD, NEW = (EncoderIdentity("camera", version, bytes([number]) * 32) for number, version in enumerate("12"))
WEIGHT = np.array([[1, 0], [0, 2], [3, 0]], np.float32)
BIAS = np.array([10, 20], np.float32)


def _conversion(**overrides: object) -> Conversion:
    defaults: dict[str, object] = {
        "source": OLD, "target": NEW, "weight": WEIGHT, "bias": BIAS, "fidelity": 0.97, "fidelity_mean": 0.99,
        "pairs": 20,
    }  # fmt: skip
    return Conversion(**{**defaults, **overrides})  # type: ignore[arg-type]


def test_tokens_are_converted_independently() -> None:
    converted = _conversion().apply(np.array([[1, 2, 3], [0, 0, 0]], np.float32))
    assert converted.tolist() == [[20, 24], [10, 20]]
    assert converted.dtype == np.float32


def test_conversion_file_round_trips(tmp_path: Path) -> None:
    written = _conversion()
    conversion.save(written, tmp_path / "map.safetensors")
    read = conversion.load(tmp_path / "map.safetensors")
    assert (read.source, read.target) == (OLD, NEW)
    assert np.array_equal(read.weight, WEIGHT)
    assert np.array_equal(read.bias, BIAS)
    assert (read.fidelity, read.fidelity_mean, read.pairs) == (0.97, 0.99, 20)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"target": OLD}, "to itself"),
        ({"bias": np.zeros(3, np.float32)}, "shapes"),
        ({"weight": np.full((3, 2), np.nan, np.float32)}, "NaN"),
        ({"fidelity": 0.995}, "fidelity 0.995 with mean 0.99"),
        ({"fidelity": -1.5}, "fidelity -1.5"),
        ({"pairs": 7}, "measured on 7 images, at least 8"),
    ],
)
def test_invalid_conversion_is_rejected(overrides: dict[str, object], message: str) -> None:
    with pytest.raises(InvalidValue, match=message):
        _conversion(**overrides)


def test_features_of_another_dim_are_refused() -> None:
    with pytest.raises(InvalidValue, match=r"shape \(2, 4\): camera@1 produces \(tokens, 3\)"):
        _conversion().apply(np.zeros((2, 4), np.float32))


def test_error_names_invalid_conversion_file(tmp_path: Path) -> None:
    path = tmp_path / "map.safetensors"
    with pytest.raises(InvalidValue, match=r"map.safetensors: No such file"):
        conversion.load(path)
    conversion.save(_conversion(), path)
    original = path.read_bytes()
    for content, message in (
        (b"", "not a file written by edgecache-encoder fit"),
        (original[: len(original) // 2], "not a file written by"),
        (b"\x80\x04K\x01.", "not a file written by"),  # a pickle
        (original.replace(b'"format":"1"', b'"format":"2"'), "of format '2', expected 1"),
        (original.replace(b'"pairs":"20"', b'"pairs":"xx"'), "not a file written by"),
        (original.replace(b'"fidelity":"0.97"', b'"fidelity":"9e99"'), "not a file written by|fidelity"),
        (safetensors.numpy.save({"weight": WEIGHT}), "not a file written by"),
        (safetensors.numpy.save({"weight": WEIGHT, "bias": BIAS}), "not a file written by"),
    ):
        path.write_bytes(content)
        with pytest.raises(InvalidValue, match=message):
            conversion.load(path)

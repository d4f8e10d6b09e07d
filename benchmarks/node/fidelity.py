"""Measures INT8 fidelity on channels like those of large vision models: `python -m benchmarks.node.fidelity`."""

from __future__ import annotations

import argparse

import numpy as np
from edgecache.protocol.fidelity import ChannelStats
from edgecache.protocol.input_tensor import InputTensor
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.protocol.payload import Codec, encode
from edgecache.protocol.quantization import dequantize, quantize
from numpy.typing import NDArray

from benchmarks.support.features import ENCODER
from benchmarks.support.report import Table

SHAPE = (257, 1024)


def synthetic_features() -> dict[str, NDArray[np.float32]]:
    """Return synthetic features with the channel magnitudes reported for real ones."""
    rng = np.random.default_rng(0)
    plain = rng.standard_normal(SHAPE, np.float32)
    one, four, offset, massive = (plain.copy() for _ in range(4))
    one[:, 7] *= 100
    four[:, :4] *= 300
    offset[:, 7] += 300
    massive[3, 7], massive[9, 11] = 2000, -3000
    unequal = plain * np.exp(rng.standard_normal(SHAPE[1], np.float32)) + 3 * rng.standard_normal(SHAPE[1], np.float32)
    return {
        "normally distributed": plain,
        "one channel × 100": one,
        "one channel + 300": offset,
        "4 channels × 300": four,
        "two massive activations": massive,
        "channels of unequal size and offset": unequal,
    }


def fidelity() -> Table:
    """Compare the overall cosine, the worst token's after standardizing each channel, and the stored codec's."""
    rows = []
    for name, array in synthetic_features().items():
        decoded = dequantize(*quantize(array))
        overall = float(np.vdot(array, decoded) / np.linalg.norm(array) / np.linalg.norm(decoded))
        payload = encode(array, FeatureKey(digest_of(b""), ENCODER))
        stored_as = "INT8" if payload.codec is Codec.INT8 else "INT8 by channels"
        worst = ChannelStats(InputTensor.from_array(array)).fidelity(0, array, decoded)
        rows.append((name, f"{overall:.5f}", f"{worst:.5f}", stored_as, f"{payload.fidelity:.5f}"))
    headings = ("features", "INT8, all values", "INT8, worst token", "kept as", "worst token")
    return Table(f"{SHAPE[0]} × {SHAPE[1]}", headings, rows)


if __name__ == "__main__":
    argparse.ArgumentParser(prog="python -m benchmarks.node.fidelity", description=__doc__).parse_args()
    print(fidelity().markdown())

"""Measures the C extension's speedup over numpy for encoding a payload, including its fidelity, and for decoding it.

python -m benchmarks.node.native [--rounds N]
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from statistics import median

import numpy as np
from edgecache.protocol import native
from edgecache.protocol.input_tensor import FloatType, InputTensor, cast_floats
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.protocol.payload import encode

from benchmarks.support.features import ENCODER
from benchmarks.support.report import Table, processor, seconds

SHAPES = ((1, 768), (196, 768), (1100, 8192))
ROUND_S = 0.01
KEY = FeatureKey(digest_of(b""), ENCODER)


def compare(rounds: int) -> Table:
    """Alternate between both implementations. The gain is the median of the per-round ratios."""
    rows = []
    for tokens, dim in SHAPES:
        array = np.random.default_rng(0).standard_normal((tokens, dim), np.float32)
        unequal = array * np.where(np.arange(dim) % 100, np.float32(1), np.float32(300))
        half = InputTensor(cast_floats(unequal, FloatType.BFLOAT16), FloatType.BFLOAT16)
        steps: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
            "normally distributed": (lambda array=array: encode(array, KEY), encode(array, KEY).array),
            "bfloat16, a few large channels": (lambda half=half: encode(half, KEY), encode(half, KEY).array),
        }
        for name, both in steps.items():
            cells = [cell for step in both for cell in _compare_step(step, rounds)]
            rows.append((f"{tokens} × {dim}", name, *cells))
    headings = ("features", "", "quantize: numpy", "C", "gain", "dequantize: numpy", "C", "gain")
    return Table(f"{processor()}, numpy {np.__version__}", headings, rows)


def _compare_step(step: Callable[[], object], rounds: int) -> tuple[str, str, str]:
    """Return the time per call with numpy and with C, and the speedup."""
    native.is_built = True
    started = time.thread_time()
    step()
    calls = max(1, int(ROUND_S / (time.thread_time() - started)))
    timings: dict[bool, list[float]] = {False: [], True: []}
    for number in range(rounds):
        for native.is_built in (False, True) if number % 2 else (True, False):
            started = time.thread_time()
            for _ in range(calls):
                step()
            timings[native.is_built].append((time.thread_time() - started) / calls)
    gain = median(slow / fast for slow, fast in zip(timings[False], timings[True], strict=True))
    return seconds(median(timings[False])), seconds(median(timings[True])), f"{gain:.1f} ×"


def main() -> None:
    """Read the command line, measure, and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.node.native", description=__doc__)
    parser.add_argument("--rounds", type=int, default=25, help="rounds of each implementation (default: 25)")
    options = parser.parse_args()
    if not native.is_built:
        parser.exit(1, "The C extension is not built. See docs/install.md for the requirements.\n")
    print(compare(options.rounds).markdown())


if __name__ == "__main__":
    main()

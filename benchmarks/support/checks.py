"""Checks that a benchmark's contenders did the same work with the same resources."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

import numpy as np
from edgecache.protocol.pooling import normalize

COSINE_MIN = 0.99
CORES_MAX = 1.1  # One thread, with a margin for the clocks.

Tower = Callable[[np.ndarray], np.ndarray]


def check_features(actual: np.ndarray, expected: np.ndarray) -> None:
    """Fail unless `actual` has the tokens of `expected`, apart from quantization."""
    assert actual.shape == expected.shape, f"the features have the shape {actual.shape} instead of {expected.shape}"
    cosine = (normalize(actual) * normalize(expected)).sum(axis=-1).mean()
    assert cosine >= COSINE_MIN, f"the mean token cosine is {cosine:.4f}; at least {COSINE_MIN} is required"


def run_in_turns(
    towers: Mapping[str, Tower], images: Sequence[np.ndarray]
) -> tuple[dict[str, list[float]], dict[str, list[np.ndarray]]]:
    """Return each tower's CPU times in milliseconds and its outputs, after a warmup. Fail if one used several cores.

    The idle threads of one runtime can keep spinning, and their CPU time would be charged to the next.
    """
    times_ms = defaultdict(list)
    outputs = defaultdict(list)
    wall_ms = dict.fromkeys(towers, 0.0)
    for tower in towers.values():
        tower(images[-1])
    for pixels in images:
        for name, tower in towers.items():
            started = time.perf_counter()
            cpu_s = time.process_time()
            output = tower(pixels)
            times_ms[name].append(1000 * (time.process_time() - cpu_s))
            wall_ms[name] += 1000 * (time.perf_counter() - started)
            outputs[name].append(output.squeeze())
    for name in towers:
        cores = sum(times_ms[name]) / wall_ms[name]
        assert cores <= CORES_MAX, f"{name} used {cores:.2f} cores instead of one. Set OPENBLAS_NUM_THREADS=1."
    return times_ms, outputs

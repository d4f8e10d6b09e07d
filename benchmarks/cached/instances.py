"""Measures what the check for side effects adds to each miss of a bound method.

python -m benchmarks.cached.instances
"""

import timeit
from types import SimpleNamespace

import numpy as np
from edgecache.integrations.plain_functions.side_effects import SideEffectCheck, Verdict


def measure_ms(contents):
    instance, verdict = SimpleNamespace(contents=contents), Verdict()
    seconds = min(timeit.repeat(lambda: SideEffectCheck(instance, verdict).finish(), number=1, repeat=7))
    assert verdict.reason is None
    return 1000 * seconds


def main():
    for name, contents in {
        "A few settings and small arrays": {"size": 224, "mean": np.ones(3), "std": np.ones(3)},
        "An array of 100 MB": np.ones(25_000_000, np.float32),
        "100,000 pairs of a path and a label": [(f"{number}.jpg", number) for number in range(100_000)],
        "10,000 objects": [SimpleNamespace(label=number) for number in range(10_000)],
    }.items():
        print(f"{name}: {measure_ms(contents):.1f} ms")


if __name__ == "__main__":
    main()

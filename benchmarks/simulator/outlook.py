"""Checks the simulator's outlook against real runs of 48 hours, since a real month would take hours.

    python -m benchmarks.simulator.outlook [FLEET ...]

A short run of each fleet estimates the second day, which a long run then simulates. The benchmark fails if an
estimated latency is off by more than both 10% and 5 ms. All fleets together take about 20 minutes of CPU time.
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from typing import Any

from edgecache.simulations.record import Outcome
from edgecache.simulations.replay import fit_to_log
from edgecache.simulations.results.comparison import run_setups
from edgecache.simulations.results.conclusion import SETUPS
from edgecache.simulations.results.outlook import estimate_outlook
from edgecache.simulations.scenario import load_scenario
from edgecache.simulations.workloads.requests import HOUR_S

HOURS = 48.0
LAST_HOURS = 24.0
ERROR_MAX = 0.10
ERROR_MS_MAX = 5.0

_SHOP = {"model": "siglip2-base", "device": "rpi4", "devices": 4, "sites": 10, "link": "wifi"}
FLEETS: dict[str, tuple[str, dict[str, Any]]] = {
    "kiosks": ("kiosks", _SHOP | {"hours": 2}),
    "retail": ("retail", _SHOP | {"hours": 1}),
    "rpi5": ("retail", {"device": "rpi5", "devices": 2, "sites": 8, "hours": 2}),
    "helper": ("kiosks", _SHOP | {"devices": 2, "per_hour": 120, "hours": 4, "helper": "x86-mini-pc"}),
    "warehouse": ("warehouse", {"devices": 3, "step_s": 12, "hours": 4}),
}
"""The scenario and settings of each short run."""


def compare(fleet: str, jobs: int | None) -> bool:
    """Print a row of estimated and real figures for `fleet`, and return whether they agree."""
    scenario = fit_to_log(load_scenario(*FLEETS[fleet]))
    outlook = estimate_outlook(run_setups(scenario, jobs=jobs), HOURS, LAST_HOURS)
    if outlook is None:
        print(f"| `{fleet}` | No outlook |", flush=True)
        return True
    cells = []
    is_accurate = True
    for setup, record in run_setups(replace(scenario, hours=HOURS), jobs=jobs).items():
        is_counted = record.requests.times >= (HOURS - LAST_HOURS) * HOUR_S
        if not is_counted.any() or (record.outcomes > Outcome.ENCODER).any():
            sys.exit(f"{fleet}: {SETUPS[setup]} did not serve all requests of {HOURS:g} hours")
        real_ms = 1000 * float(record.latencies[is_counted].mean())
        real_hit_rate = float((record.outcomes[is_counted] < Outcome.ENCODER).mean())
        estimate = outlook[setup]
        is_accurate &= abs(estimate.mean_ms - real_ms) <= max(ERROR_MS_MAX, ERROR_MAX * real_ms)
        cells.append(f"{estimate.mean_ms:.1f} / {real_ms:.1f} ms, {estimate.hit_rate:.1%} / {real_hit_rate:.1%}")
    print(f"| `{fleet}` | {' | '.join(cells)} |", flush=True)
    return is_accurate


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("fleets", nargs="*", metavar="FLEET", help=f"any of {', '.join(FLEETS)} (default: all)")
    parser.add_argument("--jobs", type=int, help="the number of processes")
    options = parser.parse_args()
    for fleet in options.fleets:
        if fleet not in FLEETS:
            parser.error(f"unknown fleet {fleet!r}; choose from {', '.join(FLEETS)}")
    print(f"| Estimated / real | {' | '.join(SETUPS.values())} |\n|---|{'--:|' * len(SETUPS)}")
    inaccurate = [fleet for fleet in options.fleets or FLEETS if not compare(fleet, options.jobs)]
    if inaccurate:
        sys.exit(f"off by more than {ERROR_MAX:.0%} and {ERROR_MS_MAX:g} ms: {', '.join(inaccurate)}")


if __name__ == "__main__":
    main()

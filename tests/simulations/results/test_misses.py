"""Each miss gets the first cause that applies."""

from __future__ import annotations

import pytest
from edgecache.simulations.machines.modeled import WAITING_IMAGES_MAX
from edgecache.simulations.replay import fit_to_log
from edgecache.simulations.results.misses import count_misses
from edgecache.simulations.scenario import Scenario, apply_overrides
from edgecache.simulations.world import simulate

LOOP = " ".join(f"{n},a,till,{n % 5}" for n in range(10))
BURST = " ".join(f"0,a,till,{n}" for n in range(WAITING_IMAGES_MAX + 6))


@pytest.mark.parametrize(
    ("rows", "settings", "expected"),
    [
        ("0,b,till,x 1,a,till,x 2,a,till,y 3,b,till,y 4,a,till,x", {}, {"never_seen": 1, "elsewhere": 1}),
        (LOOP, {"memory": "8KiB", "disk": 0}, {"never_seen": 5, "evicted": 5}),
        (LOOP, {"memory": "8KiB", "disk": "6KiB"}, {"never_seen": 5, "evicted": 5}),
        (LOOP, {"memory": "8KiB", "disk": 0, "library": "100%"}, {"elsewhere": 10}),
        ("0,a,till,x 0.01,a,till,x", {}, {"never_seen": 1, "late": 1}),
        ("0,a,till,x 60,a,till,x", {"faults": ["rolling-upgrade"]}, {"never_seen": 1, "other": 1}),
        (BURST, {}, {"never_seen": 4 + WAITING_IMAGES_MAX}),  # Four lanes and the queue.
    ],
    ids=["another site", "memory", "disk", "library first", "in flight", "new version", "failures"],
)
def test_misses_are_attributed(tmp_path, rows, settings, expected):
    log = tmp_path / "log.csv"
    log.write_text("\n".join(["time_s,site,device,image", *rows.split()]))
    settings = {"workload": str(log), "model": "2KiB", "policy": "lru", "cloud": False, **settings}
    misses = count_misses(simulate(fit_to_log(apply_overrides(Scenario(), settings))))
    assert {cause: count for cause, count in misses.items() if count} == expected

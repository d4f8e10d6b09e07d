"""Runs three slow devices and a faster helper, and predicts their mean latency from the access logs.

The models sleep, so four nodes fit on two cores. The devices share a name, as cloned cards do. The replay gets only
what a user would give it: the logs and the two inference times. `agreement.py` prints the results.
"""

from __future__ import annotations

import asyncio
import statistics
from pathlib import Path

from edgecache.simulations.machines.sleeping import MODEL_ENV_VAR
from edgecache.simulations.replay import fit_to_log
from edgecache.simulations.scenario import Scenario, apply_overrides
from edgecache.simulations.workloads.kiosks import Kiosks
from edgecache.simulations.world import simulate

from tests.system.nodes import MODELLED, Nodes

from .agreement_sites import MODEL, send_requests

DEVICES = 3
# Long sleeps keep the nodes' competition for this machine's cores, which the simulator omits, out of the result.
DEVICE_S, HELPER_S = 3.0, 0.6
WORKLOAD = Kiosks(per_hour=1200, catalogue=200, exponent=0.8, overlap=0.9)
PROFILE = "jetson-orin-nano"  # Like a model that sleeps, it encodes one image at a time.


def compare_helper(seconds: float, seed: int, directory: Path) -> tuple[float, float]:
    """Return the real and the predicted mean latency in milliseconds."""
    nodes = Nodes(directory)
    logs = [directory / f"access-{device}.csv" for device in range(DEVICES)]
    flags = (*MODELLED, "--delegate", "always", "--no-mdns")
    try:
        helper = nodes.start(*flags, environment={MODEL_ENV_VAR: f"{MODEL}:{HELPER_S}"})
        for log in logs:
            device_flags = ("--name", "raspberrypi", "--seed", helper.peer, "--access-log", str(log))
            nodes.start(*flags, *device_flags, environment={MODEL_ENV_VAR: f"{MODEL}:{DEVICE_S}"})
        for node in nodes.running:
            node.until_members(DEVICES + 1)
            node.until_loaded()
        responses = asyncio.run(send_requests(WORKLOAD, nodes.running[1:], seconds, seed))
        for node in nodes.running:
            node.terminate()  # A node writes its last rows when it stops.
    finally:
        nodes.kill_all()
    joined = directory / "access.csv"
    joined.write_bytes(b"".join(log.read_bytes() for log in logs))
    settings = {
        "workload": str(joined),
        "device": {"kind": PROFILE, "encode_ms": 1000 * DEVICE_S},
        "helper": {"kind": PROFILE, "encode_ms": 1000 * HELPER_S},
        "link": "loopback",
    }
    replay = simulate(fit_to_log(apply_overrides(Scenario(), settings)))
    assert (replay.scenario.devices, len(replay.requests)) == (DEVICES, len(responses))
    return 1000 * statistics.mean(response.elapsed_s for response in responses), 1000 * float(replay.latencies.mean())

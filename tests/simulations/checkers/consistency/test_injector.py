"""Each fault of the table changes the fleet while it lasts, and overlapping faults end separately."""

import random
from collections import Counter

import pytest
from edgecache.simulations.checkers.consistency.fault_table import Checker, faults_for
from edgecache.simulations.checkers.consistency.fleet import Fleet
from edgecache.simulations.checkers.consistency.injector import FaultInjector, FaultKind
from edgecache.simulations.cluster import ModeledEncoder
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.simulations.consistency.helpers import put_everywhere


def create_injector(**options):
    fleet = Fleet(3, can_move=True, encoder=lambda device: ModeledEncoder(), **options)
    return fleet, FaultInjector(fleet, random.Random(0), Counter(), devices_max=4)


def observe(fleet):
    """Return the aspects of a fleet that faults change."""
    cluster, bucket = fleet.cluster, fleet.bucket
    network, hosts = cluster.network, ["n0", "n1", "n2"]
    disks = [fleet.directories[device, "features"] for device in range(3)]
    return {
        "running": fleet.responsive_devices(),
        "processes": list(cluster.nodes),
        "addresses": [network.host(host).address for host in hosts],
        "cuts": {(source, target) for source in hosts for target in hosts if network.is_cut(source, target)},
        "delays": [network.host(host).access.extra_delay_s for host in hosts],
        "encoders": [encoder.is_running.is_set() for encoder in cluster.encoders[:3]],
        "clocks": {device for device, error_s in cluster.clock_errors_s.items() if error_s},
        "disks": [(disk.free_bytes, disk.error) for disk in disks],
        "files": [bool(disk.names()) for disk in disks],
        "bucket": (bucket.is_down, bucket.is_full, bucket.denies_deletes),
    }


# What each fault changes, and whether that is undone at its end.
EFFECTS = {
    "crash": ("running", True),
    "shutdown": ("running", True),
    "full restart": ("processes", False),
    "pause": ("running", True),
    "suspend": ("cuts", True),
    "stalled encoder": ("encoders", True),
    "clock jump": ("clocks", True),
    "join": ("running", False),
    "leave": ("running", False),
    "move": ("running", True),
    "new address": ("addresses", False),
    "partition": ("cuts", True),
    "cut pair": ("cuts", True),
    "one-way cut": ("cuts", True),
    "slow link": ("delays", True),
    "full disk": ("disks", True),
    "failing disk": ("disks", True),
    "wiped disk": ("files", None),  # The node refills its disk.
    "cloud outage": ("bucket", True),
    "full bucket": ("bucket", True),
    "denied deletes": ("bucket", False),
}


@pytest.mark.parametrize("fault", faults_for(Checker.SOAK))
@in_virtual_time
async def test_fault_takes_effect(fault):
    fleet, injector = create_injector()
    aspect, is_undone = EFFECTS[fault]
    async with fleet.cluster as cluster:
        await put_everywhere(cluster, 1)
        before = observe(fleet)[aspect]
        async with injector.injected(fault, injector.choose_devices(fault)):
            assert observe(fleet)[aspect] != before
        if is_undone is not None:
            assert (observe(fleet)[aspect] == before) == is_undone


@in_virtual_time
async def test_end_of_a_fault_leaves_an_overlapping_one():
    fleet, injector = create_injector()
    async with fleet.cluster:
        with injector.lasting(FaultKind.ONE_WAY_CUT, 0, 1), injector.lasting(FaultKind.FULL_DISK, 0):
            before = observe(fleet)
            await injector.inject("partition", [0], 1)
            await injector.inject("failing disk", [0], 1)
            assert observe(fleet) == before
            assert before["cuts"] == {("n0", "n1")}


@in_virtual_time
async def test_fleet_skips_the_faults_of_parts_that_it_lacks():
    _, injector = create_injector(has_disks=False)
    assert injector.applicable(["crash", "wiped disk", "full disk", "cloud outage"]) == ["crash"]

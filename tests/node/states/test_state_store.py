"""States on simulated devices whose disks hold about 20 entries, beside camera frames and indexed files."""

import asyncio

import numpy as np
import pytest
from edgecache.compat import aio
from edgecache.node.states.state_store import StateNotStored
from edgecache.protocol.keys import digest_of
from edgecache.protocol.links import STATES_ENCODER
from edgecache.protocol.states import PIECE_BYTES_MAX, pack_state, state_key
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.node.indexed_files.helpers import DISK_BYTES, film, index, restart_all, running, select_kept

STATE_BYTES = 90_000
FITTING = 11  # Half of the disk holds this many.


def digest(number):
    return digest_of(b"state %d" % number)


def state_of(number, size_bytes=STATE_BYTES):
    return pack_state(digest(number), np.random.default_rng(number).bytes(size_bytes - 4000))


async def share(node, numbers):
    await node.encoders.announce(STATES_ENCODER)
    for number in numbers:
        await node.states.put(state_of(number))


async def select_readable(node, numbers):
    """Return the states that `node` can get from any member."""
    pieces = [await node.state_reader.read(digest(number), 1, PIECE_BYTES_MAX, None) for number in numbers]
    return [number for number, piece in zip(numbers, pieces, strict=True) if piece is not None]


def count_on_disks(fleet):
    return [node.store.disk.tier.count_of(STATES_ENCODER.digest) for node in fleet.running_nodes()]


@in_virtual_time
async def test_states_take_at_most_half_of_the_disk_and_replace_the_least_recently_used():
    async with running(1) as fleet:
        (node,) = fleet.running_nodes()
        for number in range(10 * FITTING):
            await share(node, [number])
            assert await node.states.read(digest(0), 0, 16)
            assert node.states.counters()["used_bytes"] <= DISK_BYTES / 2
        assert await select_readable(node, range(110)) == [0, *range(111 - FITTING, 110)]
        assert (node.states.counters()["items"], node.states.counters()["evictions"]) == (FITTING, 110 - FITTING)


@pytest.mark.parametrize("restart", [None, "shut_down", "kill"])
@in_virtual_time
async def test_full_disk_takes_states_and_frames_do_not_evict_them(restart):
    async with running(1) as fleet:
        await film(fleet.running_nodes()[0], 60)
        await share(fleet.running_nodes()[0], range(FITTING))
        if restart:
            await restart_all(fleet, restart)
        (node,) = fleet.running_nodes()
        frames = await film(node, 200)
        assert await select_readable(node, range(FITTING)) == list(range(FITTING))
        assert node.states.counters()["items"] == FITTING
        assert select_kept(fleet, frames[-3:]) == frames[-3:]


@pytest.mark.parametrize("are_files_first", [True, False])
@in_virtual_time
async def test_states_never_evict_indexed_files(are_files_first):
    files = list(range(14))
    async with running(1) as fleet:
        (node,) = fleet.running_nodes()
        if are_files_first:
            await index(node, files)
        await share(node, range(3 * FITTING))
        if not are_files_first:
            await index(node, files)
        await film(node, 60)
        assert select_kept(fleet, files) == files
        kept = await select_readable(node, range(3 * FITTING))
        assert 0 < len(kept) == node.states.counters()["items"] < FITTING


@in_virtual_time
async def test_state_without_room_is_refused_and_replaces_nothing():
    async with running(2, disk_bytes={0: DISK_BYTES, 1: DISK_BYTES}) as fleet:
        node = fleet.running_nodes()[0]
        await share(node, range(3))
        with pytest.raises(StateNotStored, match="Raise its --disk"):
            await node.states.put(state_of(9, DISK_BYTES // 2))
        assert await select_readable(node, range(10)) == [0, 1, 2]
    async with running(1, has_disks=False) as fleet:
        with pytest.raises(StateNotStored, match="no disk"):
            await share(fleet.running_nodes()[0], [0])


@in_virtual_time
async def test_failing_disk_refuses_a_state():
    async with running(1) as fleet:
        fleet.set_disk(0, is_failing=True)
        with pytest.raises(StateNotStored):
            await share(fleet.running_nodes()[0], [0])
        assert fleet.running_nodes()[0].states.counters()["items"] == 0


@in_virtual_time
async def test_acknowledged_states_survive_a_power_cut():
    async with running(1) as fleet:
        await share(fleet.running_nodes()[0], range(5))
        await fleet.kill(0, is_power_cut=True)
        await fleet.cluster.restart(0)
        await asyncio.sleep(5)
        assert await select_readable(fleet.running_nodes()[0], range(5)) == list(range(5))


@in_virtual_time
async def test_states_shrink_with_the_disk():
    async with running(1) as fleet:
        await share(fleet.running_nodes()[0], range(FITTING))
        fleet.disk_bytes[0] = DISK_BYTES * 3 // 4
        await restart_all(fleet)
        await asyncio.sleep(5)
        (node,) = fleet.running_nodes()
        assert 0 < node.states.counters()["used_bytes"] <= fleet.disk_bytes[0] / 2
        assert len(await select_readable(node, range(FITTING))) == node.states.counters()["items"]


@in_virtual_time
async def test_state_moves_only_when_it_is_asked_for():
    async with running(3, has_cloud=True) as fleet:
        server, kiosk, _ = fleet.running_nodes()
        await share(server, range(5))
        await asyncio.sleep(600)
        assert await select_readable(kiosk, range(6)) == list(range(5))
        assert count_on_disks(fleet) == [5, 0, 0]
        for node in fleet.running_nodes():
            assert (node.store.keys(), len(node.store.memory)) == ([], 0)
            assert state_key(digest(0)).packed not in node.store
        await fleet.shut_down(0)
        await asyncio.sleep(600)
        assert count_on_disks(fleet) == [0, 0]
        assert await select_readable(kiosk, range(5)) == []
        assert not any(bytes(state_of(0).data[5000:5032]) in data for _, data in fleet.files(without=[0]))


@pytest.mark.parametrize("is_away", [False, True])
@in_virtual_time
async def test_clear_on_any_member_erases_the_states_and_nothing_else(is_away):
    async with running(2) as fleet:
        server, kiosk = fleet.running_nodes()
        await index(server, [0])
        await share(server, range(5))
        await asyncio.sleep(10)
        if is_away:
            await fleet.kill(0)
        await kiosk.invalidator.clear(STATES_ENCODER.name)
        if is_away:
            await fleet.cluster.restart(0)
        await asyncio.sleep(60)
        server = fleet.running_nodes()[0]
        assert await select_readable(kiosk, range(5)) == []
        assert (count_on_disks(fleet), server.states.counters()["used_bytes"]) == ([0, 0], 0)
        assert select_kept(fleet, [0]) == [0]
        await share(server, [1])
        assert await select_readable(kiosk, range(5)) == [1]


@in_virtual_time
async def test_pieces_come_from_the_member_that_sent_the_first():
    async with running(3) as fleet:
        first, second, kiosk = fleet.running_nodes()
        await share(first, [0])
        await share(second, [0])
        start = await kiosk.state_reader.read(digest(0), 0, 1000, None)
        rest = await kiosk.state_reader.read(digest(0), 1000, PIECE_BYTES_MAX, start.holder)
        assert (rest.holder, len(start.data) + len(rest.data)) == (start.holder, start.total_bytes)
        assert await kiosk.state_reader.read(digest(0), 1000, 1000, kiosk.id) is None
        assert await kiosk.state_reader.read(digest(0), 1000, 1000, "no such member") is None


@in_virtual_time
async def test_member_that_hangs_does_not_delay_another_that_holds_the_state():
    async with running(3) as fleet:
        _, server, kiosk = fleet.running_nodes()
        await share(server, [0])
        with fleet.paused(0):
            async with aio.timeout(0.2):
                assert await select_readable(kiosk, [0]) == [0]
            async with aio.timeout(30):
                assert await select_readable(kiosk, [1]) == []

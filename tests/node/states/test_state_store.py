"""States on simulated devices whose disks hold about 160 images, beside camera frames and indexed files."""

import asyncio

import numpy as np
import pytest
from edgecache.compat import aio
from edgecache.node.states.state_store import StateNotStored
from edgecache.protocol.keys import digest_of
from edgecache.protocol.links import STATES_ENCODER
from edgecache.protocol.states import CHUNK_BYTES, PIECE_BYTES_MAX
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.node.indexed_files.helpers import film, index, restart_all, select_kept
from tests.node.indexed_files.helpers import running as running_fleet

DISK_BYTES = 16 << 20
STATE_BYTES = 5 * CHUNK_BYTES // 2
FITTING = 10  # Half of the disk holds this many.


def running(size, **options):
    return running_fleet(size, disk_bytes=dict.fromkeys(range(size), DISK_BYTES), **options)


def digest(number):
    return digest_of(b"state %d" % number)


def state_of(number, size_bytes=STATE_BYTES):
    return np.random.default_rng(number).bytes(size_bytes)


async def share(node, numbers):
    await node.encoders.announce(STATES_ENCODER)
    for number in numbers:
        await node.states.put(digest(number), state_of(number))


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
        assert await select_readable(node, range(100)) == [0, *range(101 - FITTING, 100)]
        assert (node.states.counters()["items"], node.states.counters()["evictions"]) == (FITTING, 100 - FITTING)


@pytest.mark.parametrize("restart", [None, "shut_down", "kill"])
@in_virtual_time
async def test_full_disk_takes_states_and_frames_do_not_evict_them(restart):
    async with running(1) as fleet:
        await film(fleet.running_nodes()[0], 250)
        await share(fleet.running_nodes()[0], range(FITTING))
        if restart:
            await restart_all(fleet, restart)
        (node,) = fleet.running_nodes()
        frames = await film(node, 600)
        assert await select_readable(node, range(FITTING)) == list(range(FITTING))
        assert node.states.counters()["items"] == FITTING
        assert select_kept(fleet, frames[-3:]) == frames[-3:]


@pytest.mark.parametrize("are_files_first", [True, False])
@in_virtual_time
async def test_states_never_evict_indexed_files(are_files_first):
    files = list(range(110))
    async with running(1) as fleet:
        (node,) = fleet.running_nodes()
        if are_files_first:
            await index(node, files)
        await share(node, range(3 * FITTING))
        if not are_files_first:
            await index(node, files)
        await film(node, 250)
        assert select_kept(fleet, files) == files
        kept = await select_readable(node, range(3 * FITTING))
        assert 0 < len(kept) == node.states.counters()["items"] < FITTING


@in_virtual_time
async def test_state_without_room_is_refused_and_replaces_nothing():
    async with running(1) as fleet:
        node = fleet.running_nodes()[0]
        await share(node, range(3))
        with pytest.raises(StateNotStored, match="Raise its --disk"):
            await node.states.put(digest(9), state_of(9, DISK_BYTES // 2))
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
        assert count_on_disks(fleet) == [15, 0, 0]
        for node in fleet.running_nodes():
            assert (node.store.keys(), len(node.store.memory)) == ([], 0)
        await fleet.shut_down(0)
        await asyncio.sleep(600)
        assert count_on_disks(fleet) == [0, 0]
        assert await select_readable(kiosk, range(5)) == []
        assert not any(state_of(0)[5000:5032] in data for _, data in fleet.files(without=[0]))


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


@in_virtual_time
async def test_states_that_kiosks_read_give_way_to_indexed_files_and_are_counted():
    files = list(range(180))
    async with running(1) as fleet:
        (node,) = fleet.running_nodes()
        await index(node, files[:90])
        await share(node, range(5))
        for number in files[90:]:
            await index(node, [number])
            for state in range(5):
                await node.states.read(digest(state), 0, STATE_BYTES)
        assert select_kept(fleet, files) == files
        kept = await select_readable(node, range(5))
        assert 0 < 5 - len(kept) == node.states.counters()["evictions"]
        assert count_on_disks(fleet) == [3 * len(kept)]


@in_virtual_time
async def test_states_of_any_size_leave_half_of_the_disk_to_frames():
    rng = np.random.default_rng(0)
    async with running(1) as fleet:
        (node,) = fleet.running_nodes()
        await share(node, [])
        for number, size_bytes in enumerate([1, CHUNK_BYTES, 6_000_000, *rng.integers(1, 1_000_000, 40).tolist()]):
            state = state_of(number, size_bytes)
            await node.states.put(digest(number), state)
            start, size = rng.integers(0, size_bytes), rng.integers(1, PIECE_BYTES_MAX)
            assert await node.states.read(digest(number), start, size) == (state[start : start + size], size_bytes)
            assert await node.states.read(digest(number), size_bytes + 5, 9) == (b"", size_bytes)
        before = node.states.counters()
        assert len(select_kept(fleet, await film(node, 300))) > 70
        assert node.states.counters() == before


@pytest.mark.parametrize("delay_s", [0.01, 0.15, 0.25, 0.35])
@in_virtual_time
async def test_power_cut_during_a_put_leaves_the_whole_state_or_none_of_it(delay_s):
    state = state_of(0, 7_000_000)
    async with running(1, disk_write_s=0.02) as fleet:
        (node,) = fleet.running_nodes()
        await share(node, [])
        put = asyncio.ensure_future(node.states.put(digest(0), state))
        await asyncio.sleep(delay_s)
        await fleet.kill(0, is_power_cut=True)
        put.cancel()
        await fleet.cluster.restart(0)
        await asyncio.sleep(10)
        found = await fleet.running_nodes()[0].states.read(digest(0), 0, len(state))
        assert (found, count_on_disks(fleet)) in [(None, [0]), ((state, len(state)), [28])]

"""Every member reports exactly the indexed files that no member holds, until they are restored or deleted."""

import asyncio

import pytest
from edgecache.node.indexed_files import library, loss_detector, lost_files
from edgecache.node.peers.roster import LISTING_GRACE_S
from edgecache.node.tiers.disk import policy as disk_policy
from edgecache.protocol.label_records import record_key
from edgecache.protocol.listing import Cursor
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .helpers import (
    DISK_BYTES,
    DISK_IMAGES,
    MODEL,
    NOTICE_S,
    count_copies,
    film,
    index,
    key_of,
    label_of,
    reported,
    restart_all,
    running,
    select_gone,
    select_kept,
    store,
)

FILES = list(range(30))


async def overflow(fleet, files=FILES):
    """Index more files than fit, let frames take the rest of the disks, and return the files that are gone."""
    await index(fleet.cluster.nodes[0], files)
    await film(fleet.cluster.nodes[0], DISK_IMAGES)
    await asyncio.sleep(NOTICE_S)
    gone = select_gone(fleet, files)
    assert gone
    return gone


async def evict_features(fleet, numbers):
    """Drop features as an earlier release or a failing disk would, which leaves their labels."""
    for node in fleet.running_nodes():
        for number in numbers:
            node.store.evict(key_of(number).packed)
    await asyncio.sleep(NOTICE_S)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "keeps_labels"), [(2, False), (3, True)])
@in_virtual_time
async def test_equal_replicas_that_evict_together_report_the_loss(size, keeps_labels, monkeypatch):
    if not keeps_labels:
        monkeypatch.setattr(disk_policy, "LOST_LABEL_SHARE", -1)
    async with running(size) as fleet:
        files = list(range(13 * size))
        gone = await overflow(fleet, files)
        assert reported(fleet) == {len(gone)}
        assert select_kept(fleet, files[-15:]) == files[-15:]
        (issue,) = fleet.cluster.nodes[-1].status.cluster()["node"]["issues"]
        assert f"searches miss {len(gone)} indexed files of model@1" in issue["cause"]
        assert issue["cause"].endswith("its report ends 7 days later")
        assert "edgecache put --label --prune --encoder model@1 DIR" in issue["remedy"]
        assert fleet.cluster.nodes[-1].status.is_serving()[1]["files"].startswith("degraded")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["shut_down", "kill"])
@in_virtual_time
async def test_report_survives_a_restart_and_reaches_a_new_member(how, monkeypatch):
    monkeypatch.setattr(disk_policy, "LOST_LABEL_SHARE", -1)
    async with running(2) as fleet:
        gone = await overflow(fleet)
        await restart_all(fleet, how)
        await fleet.cluster.join()
        await asyncio.sleep(NOTICE_S)
        assert reported(fleet) == {len(gone)}


@pytest.mark.slow
@pytest.mark.parametrize(("count", "fits"), [(12, True), (30, False)])
@in_virtual_time
async def test_smaller_disk_keeps_the_files_that_fit_and_reports_the_others(count, fits):
    async with running(1, disk_bytes={0: 2 * DISK_BYTES}) as fleet:
        files = FILES[:count]
        await index(fleet.cluster.nodes[0], files)
        await film(fleet.cluster.nodes[0], 2 * DISK_IMAGES)
        fleet.disk_bytes[0] = DISK_BYTES
        await restart_all(fleet)
        await asyncio.sleep(NOTICE_S)
        gone = select_gone(fleet, files)
        assert fleet.cluster.nodes[0].store.disk.tier.file_bytes <= DISK_BYTES
        assert (not gone, reported(fleet)) == (fits, {len(gone)})


@in_virtual_time
async def test_pruning_finds_the_files_that_a_full_disk_has_evicted():
    async with running(1) as fleet:
        node = fleet.cluster.nodes[0]
        gone = await overflow(fleet)
        page = await node.lister.list_page([MODEL], Cursor(1), 1000)
        assert {entry.key.digest for entry in page.labels_only} == {key_of(number).digest for number in gone}
        for number in gone:
            await node.labels.remove(key_of(number), label_of(number), prune=True)
        await asyncio.sleep(NOTICE_S)
        assert reported(fleet) == {0}


@in_virtual_time
async def test_loss_just_before_a_shutdown_is_reported_after_it(monkeypatch):
    monkeypatch.setattr(disk_policy, "LOST_LABEL_SHARE", -1)
    async with running(1) as fleet:
        await index(fleet.cluster.nodes[0], FILES)
        await restart_all(fleet)
        await asyncio.sleep(NOTICE_S)
        assert reported(fleet) == {len(select_gone(fleet, FILES))} != {0}


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["index", "rm", "prune", "clear", "invalidate", "expire"])
@in_virtual_time
async def test_report_ends_with_the_loss(remedy):
    async with running(2, max_age_s=100.0) as fleet:
        node = fleet.cluster.nodes[1]
        await index(node, FILES[:10])
        await evict_features(fleet, FILES[:4])
        assert reported(fleet) == {4}
        if remedy == "index":
            await index(node, FILES[:3])
        elif remedy == "rm":
            await node.writes.delete([key_of(number).digest for number in FILES[:3]])
        elif remedy == "prune":
            for number in FILES[:3]:
                await node.labels.remove(key_of(number), label_of(number), prune=True)
        elif remedy == "clear":
            await node.invalidator.clear(MODEL.name)
        elif remedy == "invalidate":
            await node.invalidator.invalidate(MODEL.name, "2", immediately=True)
        await asyncio.sleep(80 if remedy == "expire" else NOTICE_S)
        assert reported(fleet) == {1 if remedy in ("index", "rm", "prune") else 0}


@in_virtual_time
async def test_report_ends_a_fixed_time_after_the_label_is_gone(monkeypatch):
    monkeypatch.setattr(loss_detector, "LOSS_REPORT_S", 500)
    for module in loss_detector, library:
        monkeypatch.setattr(module, "RENEWAL_S", 100)
    async with running(1) as fleet:
        node = fleet.cluster.nodes[0]
        await index(node, FILES[:2])
        await evict_features(fleet, FILES[:2])
        node.store.evict(record_key(key_of(0)).packed)
        await asyncio.sleep(450)
        assert reported(fleet) == {2}
        await asyncio.sleep(100)
        assert reported(fleet) == {1}


@pytest.mark.slow
@pytest.mark.parametrize("forgets_list", [False, True])
@in_virtual_time
async def test_files_on_a_member_that_is_away_are_lost_only_once_it_is_retired(forgets_list):
    async with running(2, copies=1) as fleet:
        await index(fleet.cluster.nodes[0], FILES[:20])
        await asyncio.sleep(10)
        await fleet.kill(0)
        if forgets_list:
            await restart_all(fleet)
        await asyncio.sleep(LISTING_GRACE_S + NOTICE_S)
        assert reported(fleet) == {0}
        staying = fleet.cluster.nodes[1]
        await staying.roster.retire("n0")
        await asyncio.sleep(NOTICE_S)
        orphans = [n for n in select_gone(fleet, FILES[:20]) if record_key(key_of(n)).packed in staying.store]
        assert reported(fleet) == {len(orphans)} != {0}


@pytest.mark.slow
@in_virtual_time
async def test_list_of_losses_is_a_sample_beyond_its_limit(monkeypatch):
    monkeypatch.setattr(lost_files, "LOSSES_MAX", 40)
    monkeypatch.setattr(lost_files, "SAMPLED_LOSSES", 30)
    async with running(2) as fleet:
        gone = await overflow(fleet, range(90))
        assert all(count == pytest.approx(len(gone), rel=0.4) for count in reported(fleet))
        assert "about" in fleet.cluster.nodes[0].status.cluster()["node"]["issues"][0]["cause"]
        await fleet.cluster.nodes[0].writes.delete([key_of(number).digest for number in gone])
        await asyncio.sleep(NOTICE_S)
        assert reported(fleet) == {0}


@in_virtual_time
async def test_scan_finds_the_losses_for_which_there_was_no_room_among_the_suspects(monkeypatch):
    monkeypatch.setattr(loss_detector, "SUSPECTS_MAX", 4)
    async with running(1) as fleet:
        await index(fleet.cluster.nodes[0], FILES[:10])
        await evict_features(fleet, FILES[:10])
        await asyncio.sleep(NOTICE_S)
        assert reported(fleet) == {10}


@pytest.mark.slow
@in_virtual_time
async def test_node_without_a_disk_reports_its_losses():
    async with running(1, has_disks=False) as fleet:
        await index(fleet.cluster.nodes[0], FILES)
        await asyncio.sleep(NOTICE_S)
        assert reported(fleet) == {len(select_gone(fleet, FILES))} != {0}


@pytest.mark.slow
@pytest.mark.parametrize(("size", "is_labeled_later"), [(1, False), (1, True), (3, False)])
@in_virtual_time
async def test_memory_that_exceeds_the_disk_does_not_hide_an_overflow(size, is_labeled_later):
    async with running(size, memory_bytes=4 * DISK_BYTES) as fleet:
        files = range(25 + 10 * size)
        if is_labeled_later:
            await store(fleet.cluster.nodes[0], files)
        await index(fleet.cluster.nodes[0], files)
        await asyncio.sleep(2 * NOTICE_S)
        unsaved = [number for number in files if not count_copies(fleet, key_of(number))]
        assert select_gone(fleet, files) == unsaved
        assert reported(fleet) == {len(unsaved)} != {0}


@in_virtual_time
async def test_clear_is_offered_only_while_no_member_runs_the_encoder():
    async with running(2) as fleet:
        asked, other = fleet.cluster.nodes
        await index(asked, FILES[:2])
        await evict_features(fleet, FILES[:1])
        assert "edgecache clear --encoder model@1 " in asked.status.cluster()["node"]["issues"][0]["remedy"]
        other.versions.registry.set_secondary({MODEL: (1200, 64)})
        await asyncio.sleep(NOTICE_S)
        assert "clear" not in asked.status.cluster()["node"]["issues"][0]["remedy"]

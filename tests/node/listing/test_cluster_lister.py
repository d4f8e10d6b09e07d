"""How the rows of all members become the pages of a listing."""

import asyncio
import random
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.node.listing import windows
from edgecache.node.listing.cluster_lister import MEMBER_TIMEOUT_S, PAGE_S, _advance
from edgecache.node.listing.merging import ListedEntry, MergedRange
from edgecache.node.ordering import snapshot
from edgecache.protocol import messages
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.keys import FeatureKey, SearchableKey
from edgecache.protocol.label_records import pack_record
from edgecache.protocol.labels import ImageLabel, LabelQuery
from edgecache.protocol.listing import POSITION_END, Cursor, Rows, unpack_rows
from edgecache.protocol.payload import EntryVersion
from edgecache.simulations.checkers.consistency.numbered import numbered_key
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import FakeTier
from tests.interleaving import interleave
from tests.seeds import soaked
from tests.spies import watch

from .helpers import ENCODERS, LABELS, MINE, bare_cluster, keys_of, list_pages, payload, request


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 3, 4, 5, *soaked([2])])  # Seed 2 draws the same sizes as seed 1.
@in_virtual_time
async def test_each_entry_is_listed_once_however_it_is_spread(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(windows, "WINDOW_KEYS", rng.choice([16, 100, 10_000]))
    async with bare_cluster(4, disk=lambda index: FakeTier()) as cluster:
        expected, hidden, limit = [], 0, rng.choice([1, 7, 64, 1000])
        for number in range(min(300, 100 * limit)):
            entry = payload(number, rng.choice(ENCODERS), rng.choice([SearchableKey] * 4 + [FeatureKey]))
            for node in rng.choices(cluster.nodes, weights=[20, 5, 1, 0], k=rng.randint(1, 3)):
                node.store.put(entry)
                if rng.random() < 0.5:
                    node.store.memory.remove(entry.key.packed)
            expected += [entry.key.packed] * entry.is_searchable
            hidden += not entry.is_searchable
        pages = await list_pages(cluster.nodes, limit)
        assert keys_of(pages) == sorted(expected)
        assert sum(page.unlisted for page in pages) == hidden
        assert max(len(page.entries) for page in pages) <= limit
        assert not any(page.unanswered for page in pages)


@in_virtual_time
async def test_entries_that_stay_are_listed_once_while_others_come_and_go(monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_KEYS", 32)
    async with bare_cluster(3) as cluster:
        node, listed, cursor, number = cluster.nodes[0], [], Cursor(1), 1000
        stable = [(await node.writes.put(payload(number))).payload.key.packed for number in range(100)]
        while cursor is not None:
            page = await node.lister.list_page(ENCODERS, cursor, 10)
            listed, cursor, number = listed + keys_of([page]), page.cursor, number + 1
            await node.writes.put(payload(number))
            await node.writes.delete([payload(number - 1).key.packed])
        assert len(listed) == len(set(listed))
        assert set(stable) <= set(listed)
        assert payload(number).key.packed in keys_of(await list_pages([node]))


@pytest.mark.parametrize("prefixes", [(), (bytes(4),)])
@in_virtual_time
async def test_entries_that_a_member_hands_over_during_a_listing_are_listed(prefixes):
    async with bare_cluster(2) as cluster:
        node, leaver = cluster.nodes
        entries = [payload(number) for number in range(60)]
        for number, entry in enumerate(entries):
            (leaver if number % 2 else node).store.put(entry)
        pages = [await node.lister.list_page([MINE], Cursor(1), 10, prefixes=prefixes)]
        await cluster.leave(1)
        await cluster.wait_until(lambda: not node.peers.peer_ids())
        while pages[-1].cursor is not None:
            pages.append(await node.lister.list_page([MINE], pages[-1].cursor, 10, prefixes=prefixes))
        assert not any(page.unanswered for page in pages)
        assert keys_of(pages) == sorted(entry.key.packed for entry in entries)


@in_virtual_time
async def test_member_that_goes_away_within_a_page_is_named():
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)

        async def respond_and_leave(*_):
            node.reachability.unlistable = lambda: {peer.id: peer.name}
            node.peers.peer_ids = list
            return Rows(POSITION_END // 2, [], [])

        node.peers.list_entries = respond_and_leave
        page = await node.lister.list_page([MINE], Cursor(1), 10)
        assert (page.cursor, page.unanswered) == (None, {peer.id: peer.name})


@in_virtual_time
async def test_a_hung_member_is_named_and_delays_only_one_page():
    async with bare_cluster(3) as cluster:
        stored = [(await cluster.nodes[0].writes.put(payload(number))).payload.key.packed for number in range(200)]
        cluster.network.freeze("n1")
        started = asyncio.get_running_loop().time()
        pages = await list_pages(cluster.nodes[2:], limit=10)
        assert asyncio.get_running_loop().time() - started < MEMBER_TIMEOUT_S + PAGE_S
        assert keys_of(pages) == sorted(stored)
        assert all(page.unanswered.keys() == {cluster.nodes[1].id} for page in pages)
        cluster.network.thaw("n1")


@in_virtual_time
async def test_labels_join_their_features_across_members_and_filter_them():
    async with bare_cluster(3) as cluster:
        door, yard = ImageLabel("", "door", 100, 110), ImageLabel("", "yard", 200, 200)
        for number, labels in enumerate([[door, yard], [yard], [ImageLabel("a.jpg")], []]):
            cluster.nodes[1].store.put(payload(number))
            cluster.nodes[2].store.put(pack_record(payload(number), labels))
        cluster.nodes[2].store.put(pack_record(payload(9), [door]))  # Its features were evicted.
        cluster.nodes[1].store.put(payload(10, kind=FeatureKey))

        async def select(where):
            (page,) = await list_pages(cluster.nodes[:1], where=where)
            return {entry.key.digest[-1]: entry.labels for entry in page.entries}, page.unlisted

        assert await select(None) == ({0: [door, yard], 1: [yard], 2: [ImageLabel("a.jpg")], 3: []}, 1)
        assert await select(LabelQuery("door")) == ({0: [door]}, 0)
        assert await select(LabelQuery(since=150)) == ({0: [yard], 1: [yard]}, 0)


@in_virtual_time
async def test_a_member_that_missed_a_write_contributes_neither_old_features_nor_deleted_labels():
    async with bare_cluster(2) as cluster:
        node, behind = cluster.nodes
        for number in (0, 1):
            behind.store.put(payload(number))
            behind.store.put(pack_record(payload(number), [ImageLabel("old.jpg")]))
        behind.local_writer.apply_put = behind.local_writer.apply = lambda *_, **__: messages.Applied(0, 0)
        await node.writes.delete([payload(0).key.packed])
        await node.writes.put(payload(1, value=2))
        assert payload(0).key.packed in behind.store
        (page,) = await list_pages([node])
        assert [(entry.key.digest[-1], entry.labels) for entry in page.entries] == [(1, [ImageLabel("old.jpg")])]
        features, _ = await node.lister.read(page)
        assert features.array()[0, 0] == 2


@in_virtual_time
async def test_reading_a_page_caches_nothing_and_falls_back_to_another_holder():
    async with bare_cluster(3, disk=lambda index: FakeTier()) as cluster:
        node, *holders = cluster.nodes
        for holder in holders:
            for number in range(20):
                holder.store.put(payload(number))
                holder.store.memory.remove(payload(number).key.packed)
        holders[0].store.put(payload(20))
        pages = await list_pages([node], bytes_max=5 * payload(0).nbytes)
        assert max(len(page.entries) for page in pages) <= 5
        cluster.network.freeze("n1")
        found = [entry for page in pages for entry in await node.lister.read(page)]
        assert sorted(entry.key.digest[-1] for entry in found) == list(range(20))
        assert [set(page.unanswered) for page in pages if page.unanswered] == [{holders[0].id}]
        assert (len(node.store.keys()), len(holders[1].store.memory)) == (0, 0)
        cluster.network.thaw("n1")


@pytest.mark.parametrize("blob", [b"", b"\x93\x01\x02\x03", b"\x93\xff\x90\x90"])
def test_malformed_rows_are_a_protocol_error(blob):
    with pytest.raises(RemoteProtocolError):
        unpack_rows(blob)


@pytest.mark.parametrize("response", [None, Rows(0, [], [])])
@in_virtual_time
async def test_member_without_rows_for_the_range_is_named_and_not_asked_again(response):
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        node.store.put(payload(1))
        node.peers.list_entries = AsyncMock(return_value=response)
        page = await node.lister.list_page(ENCODERS, Cursor(1, min(each.digest for each in ENCODERS), 1), 10)
        assert (len(page.entries), page.unanswered) == (1, {peer.id: peer.name})
        assert node.peers.list_entries.await_count == 1


@in_virtual_time
async def test_members_are_told_the_age_of_the_period_rather_than_its_start():
    async with LocalCluster() as cluster:
        node, _ = await cluster.start_many(2)
        node.peers.list_entries = asked = AsyncMock(return_value=Rows(POSITION_END, [], []))
        for offset_s in -60, 60:
            await node.lister.list_page([MINE], Cursor(1), 10, added_since=node.validity.age_limit.wall() + offset_s)
        assert [call.args[1].added_within_s for call in asked.call_args_list] == [pytest.approx(60, abs=1), 0]


@in_virtual_time
async def test_write_after_an_export_has_a_later_stamp_even_if_this_clock_is_slow():
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        await node.lister.local.list_rows(request(exported=(exported := node.writes.clock() + 10**7)))
        assert node.writes.clock() >= exported


@in_virtual_time
async def test_member_that_cannot_open_all_its_storage_is_named():
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        node.peers.list_entries = AsyncMock(return_value=Rows(POSITION_END, [], [], is_partial=True))
        assert (await node.lister.list_page([MINE], Cursor(1), 10)).unanswered == {peer.id: peer.name}


@in_virtual_time
async def test_member_that_is_known_to_be_unlistable_is_named_without_being_asked():
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        node.reachability.unlistable, node.peers.list_entries = lambda: {peer.id: peer.name}, AsyncMock()
        assert (await node.lister.list_page([MINE], Cursor(1), 10)).unanswered == {peer.id: peer.name}
        assert not node.peers.list_entries.called


@in_virtual_time
async def test_page_is_read_with_its_labels_and_from_as_many_holders_as_it_takes():
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        for entry in payload(1), payload(2), (record := pack_record(payload(2), LABELS)):
            peer.store.put(entry)
        node.store.put(payload(1))
        (page,) = await list_pages([node])
        node.store.remove(payload(1).key.packed)
        assert [entry.key.packed for entry in await node.lister.read(page)][2:] == [record.key.packed]
        assert keys_of([page]) == [payload(1).key.packed, payload(2).key.packed]


def test_next_span_is_expected_to_fill_a_page():
    merged = MergedRange(
        [ListedEntry(0, numbered_key(0), stamp=0, size_bytes=1, is_query=False, holders=[])] * 5, 0, 1100
    )
    assert _advance(Cursor(1, start=1000), merged, 10, 1000) == Cursor(1, start=1100, span=200)


@in_virtual_time
async def test_later_members_are_asked_only_for_the_range_that_earlier_ones_have_covered():
    async with LocalCluster() as cluster:
        node, _ = await cluster.start_many(2)
        node.lister.local.list_rows = AsyncMock(return_value=Rows(1000, [], []))
        node.peers.list_entries = asked = AsyncMock(return_value=None)
        await node.lister._merge(
            ENCODERS[0], Cursor(1), 10, None, None, Mock(skipped=set(), unanswered={}, prefixes=())
        )
        assert asked.call_args.args[1].stop == 1000


# Writes during a query


async def list_while(node, change):
    """Return the first page, with `change()` between the other member's response and its merge."""
    page, _ = await interleave(node.lister.list_page([MINE], Cursor(1), 1000), node.peers, "list_entries", change)
    return page


def supersede(node, entry):
    """Tell `node` of a put as a catch-up does."""
    node.order.record([(entry.key.packed, node.order.clock + 1, 1)])


@in_virtual_time
async def test_entry_that_is_overwritten_after_its_holder_responded_is_listed():
    async def change():
        await peer.writes.put(payload(1, value=2))
        await peer.writes.put(pack_record(payload(2), [ImageLabel("b.jpg")]))

    async with bare_cluster(2) as cluster:
        node, peer = cluster.nodes
        for entry in payload(1), payload(2), pack_record(payload(2), LABELS):
            peer.store.put(entry)
        page = await list_while(node, change)
        assert sorted((entry.key.digest[-1], entry.labels) for entry in page.entries) == [(1, []), (2, LABELS)]
        assert (len(await node.lister.read(page)), page.unanswered) == (3, {})


@in_virtual_time
async def test_value_that_was_superseded_before_the_query_is_not_listed_after_another_put():
    async with bare_cluster(2) as cluster:
        node, behind = cluster.nodes
        behind.store.put(payload(1))
        supersede(node, payload(1))
        page = await list_while(node, lambda: node.writes.put(payload(1, value=2)))
        assert [entry.stamp for entry in page.entries] == [node.order.stamp_of(payload(1).key)]


@in_virtual_time
async def test_features_that_are_put_during_a_listing_keep_their_labels():
    async with bare_cluster(2) as cluster:
        node, peer = cluster.nodes
        peer.store.put(pack_record(payload(1), LABELS))
        page = await list_while(node, lambda: node.writes.put(payload(1, value=2)))
        assert [entry.labels for entry in page.entries] == [LABELS]


@in_virtual_time
async def test_entry_that_an_overwrite_moves_to_a_member_that_has_responded_is_listed():
    async def move():
        await node.writes.put(payload(1, value=2))
        peer.store.remove(payload(1).key.packed)

    async with bare_cluster(2) as cluster:
        node, peer = cluster.nodes
        peer.store.put(payload(1))
        list_entries = node.peers.list_entries

        async def ask_after_the_move(*arguments):
            if payload(1).key.packed not in node.store:
                await move()
            return await list_entries(*arguments)

        node.peers.list_entries = ask_after_the_move
        page = await node.lister.list_page([MINE], Cursor(1), 10)
        assert (keys_of([page]), page.unanswered) == ([payload(1).key.packed], {})


@pytest.mark.parametrize("is_label", [False, True])
@pytest.mark.parametrize("arrives", [True, False])
@in_virtual_time
async def test_entry_whose_tombstone_has_outrun_its_new_value_is_listed_or_reported(arrives, is_label):
    async with bare_cluster(2) as cluster:
        node, peer = cluster.nodes
        key, stamp = payload(1).key.packed, node.writes.clock()
        record = pack_record(payload(1), [ImageLabel(camera="door", time=1.0)])
        changed, where = (record, LabelQuery("door")) if is_label else (payload(1, value=2), None)
        peer.store.put(payload(1))
        peer.store.put(record)
        node.order.record([(changed.key.packed, stamp, 1)])
        list_entries = node.peers.list_entries

        async def ask_before_the_value_arrives(*arguments):
            rows = await list_entries(*arguments)
            if arrives:
                peer.store.put(changed.with_stamp(stamp))
            return rows

        node.peers.list_entries = ask_before_the_value_arrives
        page = await node.lister.list_page([MINE], Cursor(1), 10, where)
        assert (keys_of([page]), list(page.unanswered)) == (([key], []) if arrives else ([], [peer.id]))


@in_virtual_time
async def test_entry_that_an_overwrite_moves_before_its_page_is_read_is_exported():
    async with bare_cluster(2) as cluster:
        node, peer = cluster.nodes
        node.store.put(payload(1))
        (page,) = await list_pages([node])
        await peer.writes.put(payload(1, value=2))
        node.store.remove(payload(1).key.packed)
        assert [each.array()[0, 0] for each in await node.lister.read(page)] == [2]


@pytest.mark.parametrize("is_export", [False, True])
@in_virtual_time
async def test_holder_is_named_if_catch_ups_supersede_each_copy_that_it_returns(is_export):
    async with bare_cluster(2) as cluster:
        node, peer = cluster.nodes
        peer.store.put(payload(1))
        await asyncio.sleep(5)
        (page,) = await list_pages([node])
        method = "get_many" if is_export else "list_entries"
        ask = getattr(node.peers, method)

        async def ask_and_catch_up(*arguments, **options):
            response = await ask(*arguments, **options)
            supersede(node, payload(1))
            return response

        setattr(node.peers, method, ask_and_catch_up)
        if is_export:
            await node.lister.read(page)
        else:
            page = await node.lister.list_page([MINE], Cursor(1), 10)
        assert (page.entries, page.unanswered) == ([], {peer.id: peer.name})


@in_virtual_time
async def test_page_is_complete_although_a_catch_up_supersedes_another_row_during_each_request():
    async with bare_cluster(2) as cluster:
        node, peer = cluster.nodes
        entries = list(map(payload, range(10)))
        for entry in entries:
            peer.store.put(entry)
        pending, list_entries = iter(entries), node.peers.list_entries

        async def ask_and_catch_up(*arguments):
            rows = await list_entries(*arguments)
            supersede(node, entry := next(pending))
            peer.store.put(entry.with_stamp(node.order.stamp_of(entry.key)))
            return rows

        node.peers.list_entries = ask_and_catch_up
        page = await node.lister.list_page([MINE], Cursor(1), 100)
        assert (keys_of([page]), page.unanswered) == (sorted(entry.key.packed for entry in entries), {})


@pytest.mark.parametrize("is_export", [False, True])
@pytest.mark.parametrize("kind", ["eviction", "overwrite and eviction", "rm", "new put", "namespace"])
@in_virtual_time
async def test_other_changes_during_every_request_never_make_a_page_partial(kind, is_export):
    async def change():
        entry = payload(numbers.pop())
        if kind == "overwrite and eviction":
            await peer.writes.put(entry)
        if "eviction" in kind:
            for member in node, peer:
                member.store.evict(entry.key.packed)
        elif kind == "rm":
            await peer.writes.delete([entry.key.packed])
        elif kind == "new put":
            await peer.writes.put(payload(100 + len(numbers)))
        else:
            await peer.writes.put(payload(99, kind=FeatureKey, value=len(numbers)))

    def amid_changes(ask):
        async def call(*arguments, **options):
            await change()
            response = await ask(*arguments, **options)
            await change()
            return response

        return call

    async with bare_cluster(2) as cluster:
        node, peer = cluster.nodes
        numbers = list(range(30))
        for number in numbers:
            peer.store.put(payload(number))
        await asyncio.sleep(5)
        node.peers.list_entries = amid_changes(node.peers.list_entries)
        node.peers.get_many = amid_changes(node.peers.get_many)
        page = await node.lister.list_page([MINE], Cursor(1), 1000)
        if is_export:
            await node.lister.read(page)
        assert (page.unanswered, page.cursor) == ({}, None)
        assert {payload(number).key.packed for number in numbers} <= set(keys_of([page]))
        assert len(numbers) < 30


@in_virtual_time
async def test_more_overwrites_than_a_snapshot_holds_only_shorten_a_query(monkeypatch):
    async def overwrite_all():
        await asyncio.gather(*map(node.writes.put, entries))

    monkeypatch.setattr(snapshot, "KEYS_MAX", 4)
    async with bare_cluster(2) as cluster:
        node, entries = cluster.nodes[0], list(map(payload, range(30)))
        await overwrite_all()
        page = await list_while(node, overwrite_all)
        assert (keys_of([page]), page.unanswered) == (sorted(entry.key.packed for entry in entries), {})


@pytest.mark.parametrize("limit", [3, 1000])
@in_virtual_time
async def test_filter_reads_only_the_features_of_its_matches_wherever_they_are(limit, monkeypatch):
    async with bare_cluster(3) as cluster:
        nodes, entries = cluster.nodes, [payload(number) for number in range(200)]
        for number, entry in enumerate(entries):
            nodes[number % 3].store.put(entry)
            if number < 40:
                label = ImageLabel(camera="door" if number < 20 else "yard", time=1.0)
                nodes[number % 2].store.put(pack_record(entry, [label]))
        reads = watch(monkeypatch, nodes[2].store, "read_many")
        pages = await list_pages(nodes, limit, LabelQuery("door"))
        assert keys_of(pages) == [entry.key.packed for entry in entries[:20]]
        assert {key for call in reads.call_args_list for key in call.args[0]} <= set(keys_of(pages))
        assert not any(page.unanswered for page in pages)


@in_virtual_time
async def test_filter_omits_an_outdated_match_and_names_a_member_that_sends_no_features(monkeypatch):
    async def send_only_labels(node, asked, timeout_s):
        return None if asked.digests else await list_entries(node, asked, timeout_s)

    async with bare_cluster(2) as cluster:
        node, other = cluster.nodes
        node.store.put(payload(1))
        node.store.put(pack_record(payload(1), [ImageLabel(camera="door", time=1.0)]))
        other.store.put(pack_record(payload(1), []).with_entry_version(EntryVersion(5, 0)))
        assert keys_of(await list_pages([node], where=LabelQuery("door"))) == []
        list_entries = node.peers.list_entries
        monkeypatch.setattr(node.peers, "list_entries", send_only_labels)
        (page,) = await list_pages([node], where=LabelQuery("door"))
        assert list(page.unanswered) == [other.id]

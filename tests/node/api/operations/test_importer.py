"""An import never undoes what has happened in the cluster that receives it."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import msgspec
import numpy as np
import pytest
from edgecache.node.api.operations.importer import UNSAVED
from edgecache.node.api.operations.uploads import InvalidUpload
from edgecache.node.lookup.results import LookupScope
from edgecache.node.validity.versions.errors import StaleVersion
from edgecache.node.writes.batches import PutResult
from edgecache.protocol import payload as payloads
from edgecache.protocol.fences import STAMPS_PER_S
from edgecache.protocol.keys import EncoderIdentity, QueryKey, SearchableKey, format_digest
from edgecache.protocol.label_records import pack_record, record_key
from edgecache.protocol.labels import LABELS_MAX, ImageLabel
from edgecache.protocol.listing import IMPORT_ENTRIES_MAX, Cursor, join_frames
from edgecache.protocol.payload import EntryVersion
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.virtual_time import in_virtual_time

ENCODER = EncoderIdentity("model", "1", b"f" * 32)
LABEL = ImageLabel("a.jpg", "", 100, 100)


def payload(number=0, value=1.0, encoder=ENCODER):
    key = SearchableKey(number.to_bytes(32, "big"), encoder)
    return payloads.encode(np.full((1, 4), value, np.float32), key, exact=True)


def bare_cluster(size=3, **options):
    return Cluster(size, encoder=lambda index: None, **options)


async def load(node, *entries, exported=None, **options):
    """Import `entries`, and return the outcomes that occurred."""
    body = join_frames(entry.data for entry in entries)
    result = await node.imports.store(body, exported or node.writes.clock(), **options)
    return {name: count for name, count in msgspec.to_builtins(result).items() if count and name != "skipped"}


async def read_everywhere(cluster, key):
    found = [await node.lookup.fetch(key, LookupScope.CLUSTER) for node in cluster.nodes]
    return {entry and float(entry.array()[0, 0]) for entry in found}


async def labels_of(node, key):
    return (await node.labels.get_many([key.digest], key.encoder, LookupScope.CLUSTER, 1))[key.digest]


@in_virtual_time
async def test_a_repeated_import_stores_nothing_and_leaves_one_tombstone():
    async with bare_cluster(5) as cluster:
        entries = [payload(number).with_stamp(2**52) for number in range(IMPORT_ENTRIES_MAX)]
        records = [pack_record(entry, [LABEL]) for entry in entries]
        assert await load(cluster.nodes[0], *entries, *records) == {"stored": len(entries)}
        assert await load(cluster.nodes[4], *entries, *records) == {"present": len(entries)}
        assert await labels_of(cluster.nodes[3], entries[0].key) == [LABEL]
        assert not any(len(node.order.tombstones) > 1 or node.order.clock == 2**52 for node in cluster.nodes)
        await cluster.nodes[1].writes.delete([entries[0].key.packed])  # The source's stamp must not protect the labels.
        assert await labels_of(cluster.nodes[3], entries[0].key) == []


@pytest.mark.parametrize("scope", ["key", "image", "encoder"])
@pytest.mark.parametrize("is_export_later", [False, True])
@in_virtual_time
async def test_deleted_entries_stay_deleted_unless_overwritten(scope, is_export_later):
    async with bare_cluster() as cluster:
        node, entry, exported = cluster.nodes[0], payload(), cluster.nodes[0].writes.clock()
        record = pack_record(entry, [LABEL])
        await load(node, entry, record)
        await load(node, other := payload(1, encoder=EncoderIdentity.declared("other", "1")))
        await asyncio.sleep(1)
        if scope == "encoder":
            await cluster.nodes[1].invalidator.clear(ENCODER.name)
        else:
            await cluster.nodes[1].writes.delete([entry.key.packed if scope == "key" else entry.key.digest])
        await asyncio.sleep(1)
        if is_export_later:
            exported = node.writes.clock()
            entry = entry.with_stamp(exported)
        assert await load(node, entry, record, exported=exported) == {"deleted": 1}
        assert await read_everywhere(cluster, entry.key) == {None}
        assert await read_everywhere(cluster, other.key) == {1}
        assert await load(node, entry, record, exported=exported, overwrite=True) == {"stored": 1}
        assert await read_everywhere(cluster, entry.key) == {1}
        assert await labels_of(cluster.nodes[2], entry.key) == [LABEL]


@in_virtual_time
async def test_an_import_loses_to_a_delete_that_its_node_has_not_seen():
    async with bare_cluster() as cluster:
        for other in ("n1", "n2"):
            cluster.network.cut("n0", other)
        await cluster.nodes[1].writes.delete([payload().key.digest])
        assert await load(cluster.nodes[0], payload(), payload(1)) == {"stored": 2}
        cluster.network.heal()
        await cluster.wait_until(lambda: payload().key.packed not in cluster.nodes[0].store, 300)
        assert payload(1).key.packed in cluster.nodes[0].store


@in_virtual_time
async def test_a_backup_restores_the_same_write_but_not_an_older_one():
    async with bare_cluster() as cluster:
        node = cluster.nodes[0]
        old, new = [(await node.writes.put(payload(0, value))).payload for value in (1, 2)]
        assert await load(node, old, pack_record(old, [LABEL])) == {"stored": 1}  # Only its label.
        assert (await read_everywhere(cluster, old.key), await labels_of(node, old.key)) == ({2}, [LABEL])
        for each in cluster.nodes:
            each.store.remove(old.key.packed)
        await cluster.wait_until(cluster.directories_converged)
        assert await load(node, old) == {"deleted": 1}
        assert await load(node, new) == {"stored": 1}
        assert await read_everywhere(cluster, old.key) == {2}


@in_virtual_time
async def test_missing_labels_are_added_but_deleted_ones_are_not():
    async with bare_cluster() as cluster:
        node, entry = cluster.nodes[0], payload()
        await load(node, entry)
        assert await load(node, entry, pack_record(entry, [LABEL])) == {"stored": 1}
        assert await labels_of(node, entry.key) == [LABEL]
        await node.writes.delete([record_key(entry.key).packed])
        await load(node, entry, pack_record(entry, [LABEL]))
        assert await labels_of(node, entry.key) == []
        assert await read_everywhere(cluster, entry.key) == {1}


@in_virtual_time
async def test_a_search_result_replaces_a_query_image_but_not_the_reverse():
    async with bare_cluster(4) as cluster:
        entries = [payload(number) for number in range(20)]
        queries = [entry.with_key(QueryKey(entry.key.digest, ENCODER)) for entry in entries]
        assert await load(cluster.nodes[0], *queries) == {"stored": 20}
        assert await load(cluster.nodes[1], *queries) == {"present": 20}
        assert await load(cluster.nodes[2], *entries) == {"stored": 20}
        assert await load(cluster.nodes[3], *queries) == {"present": 20}
        page = await cluster.nodes[0].lister.list_page([ENCODER], Cursor(1), 100)
        assert [entry.is_searchable for entry in await cluster.nodes[0].lister.read(page)] == [True] * 20


@in_virtual_time
async def test_an_export_older_than_the_remembered_deletes_is_refused():
    async with bare_cluster(1, tombstones_max=64) as cluster:
        node, exported = cluster.nodes[0], cluster.nodes[0].writes.clock()
        await asyncio.sleep(1)
        for number in range(640):
            await node.writes.delete([payload(number).key.digest])
        await cluster.wait_until(lambda: not node.order.stamp_of(payload().key))
        assert await load(node, payload(), exported=exported) == {"unverifiable": 1}
        assert await load(node, payload(1000)) == {"stored": 1}


@pytest.mark.parametrize("overwrite", [False, True])
@in_virtual_time
async def test_an_import_does_not_extend_the_maximum_age(overwrite):
    async with bare_cluster(2, max_age_s=1000) as cluster:
        node = cluster.nodes[0]
        now_s = int(node.validity.age_limit.now())
        ages = [900, 100, 2000, -10_000]
        entries = [payload(n).with_entry_version(EntryVersion(0, now_s - age)) for n, age in enumerate(ages)]
        entries.append(payload(4))  # Its cluster had no age limit, so its age counts from the export.
        exported = (now_s - 900) * STAMPS_PER_S
        result = await load(node, *entries, pack_record(entries[0], [LABEL]), exported=exported, overwrite=overwrite)
        assert result == {"stored": 4, "expired": 1}
        assert node.validity.age_limit.now() < now_s + 10
        await asyncio.sleep(200)
        assert [await read_everywhere(cluster, entry.key) for entry in entries] == [{None}, {1}, {None}, {1}, {None}]
        assert not any(record_key(entries[0].key).packed in each.store for each in cluster.nodes)


@in_virtual_time
async def test_an_import_completes_while_a_member_is_hung():
    async with bare_cluster() as cluster:
        cluster.network.freeze("n1")
        entries = [payload(number) for number in range(50)]
        assert await load(cluster.nodes[0], *entries) == {"stored": 50}
        assert all([await cluster.nodes[2].lookup.fetch(each.key, LookupScope.CLUSTER) for each in entries])
        cluster.network.thaw("n1")


@in_virtual_time
async def test_invalid_batches_store_nothing():
    async with bare_cluster(1) as cluster:
        node, good = cluster.nodes[0], payload().data
        other = payload(encoder=EncoderIdentity.declared("other", "1")).data
        for body, message in [
            (b"", "must start with"),
            (join_frames([good])[:-1], "last frame"),
            (join_frames([good]) + b"\0", "last frame"),
            (join_frames([good, bytes(good)[:-1] + b"!"]), "checksum"),
            (join_frames([good, other]), "one encoder per request"),
            (join_frames([pack_record(payload(), [LABEL]).data]), "must start with"),
            (join_frames([good] * (IMPORT_ENTRIES_MAX + 1)), "more than 256"),
            (join_frames([good] * (10 * IMPORT_ENTRIES_MAX)), "more than 256"),
        ]:
            with pytest.raises(InvalidUpload, match=message):
                await node.imports.store(body, 1)
        await node.invalidator.invalidate(ENCODER.name, "2", immediately=True)
        with pytest.raises(StaleVersion):
            await load(node, payload(), overwrite=True)
        assert not node.store.keys()


@pytest.mark.parametrize("outcome", ["stored", "deleted", "no_space", "unsaved"])
@in_virtual_time
async def test_entry_that_is_overtaken_dropped_or_unsaved_is_counted_and_named(outcome):
    async with bare_cluster(1) as cluster:
        node, entry = cluster.nodes[0], payload()
        if outcome == "unsaved":
            node.persistence.save_entries = AsyncMock(return_value=False)
        elif outcome != "stored":
            node.writes.put_many = AsyncMock(return_value=[PutResult(0, entry, is_overtaken=outcome == "deleted")])
        result = msgspec.to_builtins(await node.imports.store(join_frames([entry.data]), node.writes.clock()))
        skipped = {} if outcome == "stored" else {"skipped": [format_digest(entry.key.digest)]}
        assert {name: count for name, count in result.items() if count} == {outcome: 1, **skipped}


@pytest.mark.parametrize(("stamp", "outcome"), [(5, "deleted"), (payloads.ORDERED_STAMP_MIN, "stored")])
@in_virtual_time
async def test_equal_stamp_identifies_the_same_write_unless_it_is_a_counter_of_an_early_release(stamp, outcome):
    async with bare_cluster(1) as cluster:
        cluster.nodes[0].order.record([(payload().key.digest, stamp, 1)])
        assert await load(cluster.nodes[0], payload().with_stamp(stamp)) == {outcome: 1}


@in_virtual_time
async def test_query_image_that_is_held_already_is_present():
    async with bare_cluster(1) as cluster:
        query = payloads.encode(payload().array(), QueryKey(payload().key.digest, ENCODER), exact=True)
        assert [await load(cluster.nodes[0], query) for _ in range(2)] == [{"stored": 1}, {"present": 1}]


@pytest.mark.parametrize(("flag", "outcome"), [(1, "stored"), (UNSAVED, "unsaved")])
@in_virtual_time
async def test_member_with_a_working_disk_makes_up_for_a_failing_one(flag, outcome):
    async with bare_cluster(2) as cluster:
        node = cluster.nodes[0]
        node.persistence.save_entries = AsyncMock(return_value=False)
        node.peers.check_disk = AsyncMock(side_effect=lambda member, keys, timeout_s: dict.fromkeys(keys, flag))
        assert await load(node, payload()) == {outcome: 1}


@pytest.mark.parametrize("is_marked", [True, False])
@in_virtual_time
async def test_put_replaces_the_fill_that_has_inherited_its_stamp(is_marked):
    async with bare_cluster() as cluster:
        node = cluster.nodes[0]
        put = (await node.writes.put(payload(0, 2))).payload
        for each in cluster.nodes:
            each.store.remove(put.key.packed)
            fill = payload().with_entry_version(each.local_writer.version_for_fill(put.key))
            assert (fill.stamp, fill.is_put) == (put.stamp, False)
            each.store.put(fill if is_marked else fill.with_stamp(put.stamp))  # 0.12.0 marks no fill.
        assert await load(node, put) == {"stored": 1}
        assert await read_everywhere(cluster, put.key) == {2}
        assert await load(node, put) == {"present": 1}


def replace_with_fill(node, put):
    node.store.remove(put.key.packed)
    node.store.put(payload().with_entry_version(node.local_writer.version_for_fill(put.key)))


@pytest.mark.parametrize("later", [3, None])
@in_virtual_time
async def test_restored_put_loses_to_a_write_that_its_node_has_not_seen(later):
    async with bare_cluster() as cluster:
        node, other, _ = cluster.nodes
        put = (await node.writes.put(payload(0, 2))).payload
        exported = node.writes.clock()
        for name in "n1", "n2":
            cluster.network.cut("n0", name)
        await asyncio.sleep(30)
        await (other.writes.delete([put.key.packed]) if later is None else other.writes.put(payload(0, later)))
        await asyncio.sleep(30)
        replace_with_fill(node, put)
        assert await load(node, put, exported=exported) == {"stored": 1}
        assert node.store.peek(put.key.packed).has_features_of(put)
        cluster.network.heal()
        await asyncio.sleep(60)
        assert await read_everywhere(cluster, put.key) == {later}


@in_virtual_time
async def test_member_that_was_away_drops_its_fills_for_the_puts_of_each_backup():
    async with bare_cluster() as cluster:
        node, backups = cluster.nodes[0], []
        for number in range(2):
            backups.append(((await node.writes.put(payload(number, 2))).payload, node.writes.clock()))
            await asyncio.sleep(1)
        for put, exported in reversed(backups):
            for each in cluster.nodes:
                replace_with_fill(each, put)
            for name in "n0", "n1":
                cluster.network.cut("n2", name)
            await asyncio.sleep(30)
            assert await load(node, put, exported=exported) == {"stored": 1}
            cluster.network.heal()
            await asyncio.sleep(60)
            assert await read_everywhere(cluster, put.key) == {2}


@pytest.mark.parametrize("order", [(2, 3), (3, 2)])
@in_virtual_time
async def test_put_of_the_newer_backup_replaces_a_fill_in_either_order(order):
    async with bare_cluster() as cluster:
        node = cluster.nodes[0]
        await load(node, payload())
        for value in order:
            stamp = node.writes.clock() - (10 - value) * STAMPS_PER_S
            await load(node, payload(0, value).with_stamp(stamp), exported=stamp + 5)
        assert await read_everywhere(cluster, payload().key) == {3}


@in_virtual_time
async def test_restored_put_from_a_clock_that_is_ahead_does_not_advance_this_one():
    async with bare_cluster() as cluster:
        node, put = cluster.nodes[0], payload(0, 2).with_stamp(2**52)
        await load(node, payload())
        assert await load(node, put, exported=put.stamp) == {"stored": 1}
        assert await read_everywhere(cluster, put.key) == {2}
        assert node.writes.lead() < STAMPS_PER_S


@in_virtual_time
async def test_put_is_not_restored_once_later_writes_of_any_encoder_are_forgotten():
    async with bare_cluster(1, tombstones_max=64) as cluster:
        (node,) = cluster.nodes
        exported = node.writes.clock()
        await load(node, payload())
        await asyncio.sleep(1)
        for number in range(640):
            await node.writes.put(payload(number, encoder=EncoderIdentity.declared("other", "1")))
        await cluster.wait_until(lambda: node.order.horizon > exported)
        assert await load(node, payload(0, 2).with_stamp(exported - 1), exported=exported) == {"unverifiable": 1}
        assert await read_everywhere(cluster, payload().key) == {1}


@in_virtual_time
async def test_exported_fill_replaces_nothing_although_it_has_a_stamp():
    async with bare_cluster(1) as cluster:
        (node,) = cluster.nodes
        await load(node, payload())
        fill = payload(0, 2).with_entry_version(EntryVersion(node.writes.clock()))
        assert await load(node, fill) == {"present": 1}
        assert await read_everywhere(cluster, fill.key) == {1}


@in_virtual_time
async def test_older_backup_does_not_replace_the_put_of_a_newer_one():
    async with bare_cluster(1) as cluster:
        (node,), stamp = cluster.nodes, cluster.nodes[0].writes.clock()
        assert await load(node, payload(0, 2).with_stamp(stamp)) == {"stored": 1}
        assert await load(node, payload(0, 1).with_stamp(stamp - 1)) == {"present": 1}
        assert await read_everywhere(cluster, payload().key) == {2}


@in_virtual_time
async def test_labels_that_do_not_fit_are_reported():
    async with bare_cluster(1) as cluster:
        (node,), entry = cluster.nodes, payload()
        labels = [ImageLabel(f"{number}.png") for number in range(LABELS_MAX)]
        await load(node, entry, pack_record(entry, labels))
        assert await load(node, entry, entry, pack_record(entry, [LABEL])) == {"too_many_labels": 1}
        assert await labels_of(node, entry.key) == labels


@in_virtual_time
async def test_labels_are_not_merged_once_the_deletes_since_the_export_are_forgotten():
    async with bare_cluster(1, tombstones_max=64) as cluster:
        node, exported, other = cluster.nodes[0], cluster.nodes[0].writes.clock(), ImageLabel("b.jpg")
        await asyncio.sleep(1)
        for number in range(640):
            await node.writes.delete([payload(number).key.digest])
        await cluster.wait_until(lambda: not node.order.stamp_of(payload().key))
        await load(node, payload(), pack_record(payload(), [other]))
        assert await load(node, payload(), pack_record(payload(), [LABEL]), exported=exported) == {"unverifiable": 1}
        assert await labels_of(node, payload().key) == [other]


def file_label(name, device):
    return ImageLabel(name, uri=f"file://{device}/products/{name}", device=device)


async def export(node, key):
    entries = [await node.lookup.fetch(each, LookupScope.CLUSTER) for each in (key, record_key(key))]
    return [entry.with_buffer(memoryview(bytes(entry.data))) for entry in entries]


@pytest.mark.parametrize("overwrite", [False, True])
@pytest.mark.parametrize("has_own_label", [False, True])
@in_virtual_time
async def test_import_withdraws_only_the_labels_of_the_device_that_removed_them(has_own_label, overwrite):
    entry, theirs, ours = payload(), file_label("a.jpg", "office"), file_label("a.jpg", "store")
    async with bare_cluster(1) as office, bare_cluster(seed=1) as store:
        source, node = office.nodes[0], store.nodes[0]
        await load(source, entry, pack_record(entry, [theirs]))
        first_week = await export(source, entry.key)
        await load(node, *first_week)
        if has_own_label:
            await node.labels.add(entry, ours)
        await source.labels.remove(entry.key, theirs, prune=True)
        second_week = await export(source, entry.key)
        outcome = await load(node, *second_week, overwrite=overwrite)
        assert outcome == {"stored" if overwrite else "present": 1, "withdrawn": 1}
        await load(node, *first_week, overwrite=True)
        await asyncio.sleep(5)
        assert theirs in await labels_of(store.nodes[1], entry.key)
        assert (await load(node, *second_week, overwrite=overwrite))["withdrawn"] == 1
        await load(node, *first_week)
        await asyncio.sleep(5)
        for each in store.nodes:
            assert await labels_of(each, entry.key) == ([ours] if has_own_label else None)


@in_virtual_time
async def test_overwrite_restores_pruned_labels_and_keeps_newer_ones():
    pruned, relabeled, newer = payload(0), payload(1), ImageLabel("newer.jpg")
    backup = pruned, relabeled, pack_record(pruned, [LABEL]), pack_record(relabeled, [LABEL])
    async with bare_cluster() as cluster:
        node = cluster.nodes[0]
        await load(node, *backup)
        await node.labels.remove(pruned.key, LABEL, prune=True)
        await node.labels.add(relabeled, newer)
        assert await load(cluster.nodes[1], *backup, overwrite=True) == {"stored": 2}
        await asyncio.sleep(5)
        for each in cluster.nodes:
            assert await labels_of(each, pruned.key) == [LABEL]
            assert await labels_of(each, relabeled.key) == [LABEL, newer]


@in_virtual_time
async def test_fill_is_stored_right_after_an_import_of_puts():
    async with bare_cluster() as cluster:
        node = cluster.nodes[0]
        await load(node, payload().with_entry_version(EntryVersion(node.writes.clock() - 1, 0), is_put=True))
        fill = await node.writes.put(payload(1), is_fill=True, since=node.order.clock)
        assert fill.copies
        assert await node.labels.add(fill.payload, LABEL)


@in_virtual_time
async def test_import_keeps_a_label_that_was_added_after_the_exported_removal():
    entry, label = payload(), file_label("a.jpg", "office")
    async with bare_cluster(1) as before, bare_cluster(1, seed=1) as wiped:
        await load(before.nodes[0], entry, pack_record(entry, [label]))
        await before.nodes[0].labels.remove(entry.key, label, prune=True)
        backup = await export(before.nodes[0], entry.key)
        await asyncio.sleep(1)
        await load(wiped.nodes[0], entry, pack_record(payload(1), [label]), payload(1))
        await wiped.nodes[0].labels.add(entry, label)
        assert await load(wiped.nodes[0], *backup) == {"present": 1}
        assert await labels_of(wiped.nodes[0], entry.key) == [label]

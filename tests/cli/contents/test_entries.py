"""`edgecache ls`, `export` and `import`, and the listing that they share."""

from __future__ import annotations

import asyncio
import json
import random
import shlex
import shutil
from types import SimpleNamespace

import numpy as np
import pyarrow.parquet
import pytest
from edgecache import Client, InvalidValue, Refused, SyncClient, cached
from edgecache.cli.exports import vectors
from edgecache.cli.exports.manifest import MANIFEST_NAME
from edgecache.client.listing import Listing
from edgecache.common.objectstore import pack
from edgecache.node.api.http import entries as entries_api
from edgecache.node.discovery.isolation_detector import IsolationDetector
from edgecache.node.ordering.age_limit import AgeLimit
from edgecache.node.tiers.additions import AdditionLog
from edgecache.protocol import messages
from edgecache.protocol.keys import digest_of, format_digest

from tests.tables import for_each

HOSTILE = '=1+1 \x1b[2J\n<b>"é"</b>.jpg'
COUNT = 12
EXPORTS = "backup", "vectors.npz", "vectors.parquet"
DIGESTS = [format_digest(digest_of(b"%d" % number)) for number in range(COUNT)]
FEATURES = np.random.default_rng(0).standard_normal((COUNT, 3, 8)).astype("f4")


@pytest.fixture
async def cache(run, node, cluster, tmp_path, monkeypatch):
    """A client of two nodes with labeled entries. Commands run in an empty directory, with small pages and packs."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(entries_api, "PAGE_BYTES_MAX", 1000)
    monkeypatch.setattr(pack, "ENTRIES_MAX", 5)
    monkeypatch.setattr(vectors, "GROUP_ROWS", 5)
    await cluster.add_peer(node, encoder=None)
    async with Client(node.url, encoder="mine", version="1") as cache:
        await cache.put_many(zip(DIGESTS, FEATURES, strict=True))
        await cache.label(DIGESTS[0], name=HOSTILE)
        await cache.label(DIGESTS[1], camera="door", time=1_700_000_000)
        await cache.label(DIGESTS[1], camera="yard", time=1_800_000_000)
        yield cache


@pytest.fixture
async def target(cluster, serve):
    """A node in another cluster."""
    node = await cluster.start("far", encoder=None, cluster="other")
    await serve(node)
    return node


async def snapshot(url):
    """Return every entry of a cluster with its features."""
    async with Client(url) as cache:
        return {
            (entry.digest, entry.encoder, entry.version, entry.size_bytes, *entry.labels): (
                await cache.get(entry.digest, encoder=entry.encoder, version=entry.version)
            ).array.tobytes()
            async for entry in cache.entries()
        }


async def test_ls_prints_each_entry_on_one_line_that_rm_accepts(run, cache):
    status, output, errors = await run("ls")
    lines = {line.split()[0]: line for line in output.splitlines()}
    assert (status, sorted(lines), len(output.splitlines())) == (0, sorted(DIGESTS), COUNT)
    assert errors.startswith("12 entries, ")
    assert "  mine@1  " in lines[DIGESTS[0]]
    assert lines[DIGESTS[0]].endswith('=1+1 \\x1b[2J\\x0a<b>"é"</b>.jpg')
    assert await run("ls", "-q", "--camera", "door") == (0, f"{DIGESTS[1]}\n", "")
    assert (await run("ls", "-q", "--until", "2020-01-01"))[:2] == (0, "")
    rows = {row["digest"]: row for row in json.loads((await run("ls", "--json"))[1])}
    assert rows[DIGESTS[0]]["labels"][0]["name"] == HOSTILE
    assert await run("ls", "--json", "--camera", "none") == (0, "[]\n", "")


async def test_ls_counts_but_hides_names_and_namespaces(run, node, cache):
    await cache.put("name:mine", FEATURES[0])
    async with Client(node.url, encoder="mine", version="1", namespace="s" * 16) as private:
        await private.put("ab" * 32, FEATURES[0])
        with pytest.raises(Refused, match="namespace cannot be listed"):
            await private.entries().fetch_page()
    status, output, errors = await run("ls", "-q")
    assert (status, sorted(output.split())) == (0, sorted(DIGESTS))
    assert "2 entries cannot be listed" in errors
    status, output, errors = await run("export", "backup")
    assert (status, output) == (0, "exported 12 entries to backup\n")
    assert "2 entries cannot be exported, because nodes do not list name: keys, namespaces" in errors
    assert "stop each node, copy its data directory" in errors


async def test_entries_select_encoders_in_both_clients(run, node, cache):
    await cache.put(DIGESTS[0], FEATURES[0], encoder="yours", version="2")

    def list_blocking(**options):
        with SyncClient(node.url) as blocking:
            listing = blocking.entries(**options)
            return sorted(entry.encoder for entry in listing), listing.unlisted, listing.warning, listing.progress

    assert await asyncio.to_thread(list_blocking) == (["mine"] * COUNT + ["yours"], 0, "", 1)
    assert (await asyncio.to_thread(list_blocking, encoder="yours"))[0] == ["yours"]
    assert {entry.encoder async for entry in cache.entries()} == {"mine"}
    status, _, errors = await run("ls", "--encoder", "your")
    assert (status, "does not know this encoder" in errors) == (1, True)
    with pytest.raises(InvalidValue, match="since 'soon'"):
        cache.entries(since="soon")


@for_each("query", ["limit=0", "limit=1001", "cursor=", "cursor=00", f"cursor={'ff' * 56}", "k=1"])
async def test_a_malformed_listing_request_names_the_parameter(client, query):
    response = await client.get(f"/v1/entries?{query}")
    assert (response.status, query.partition("=")[0] in (await response.json())["detail"]) == (400, True)


async def test_an_export_moves_every_bit_and_label_to_another_cluster(run, node, cache, target):
    await cache.put(DIGESTS[0], FEATURES[1], encoder="yours", version="2", exact=True)
    await cache.encode(b"photo", encoder=node.versions.registry.own.name)
    before = node.status.counters()["requests"]
    assert await run("export", "backup") == (0, "exported 14 entries to backup\n", "")
    assert node.status.counters()["requests"] == before
    assert await run("import", "backup", "--url", target.url) == (0, "imported 14 of 14 entries\n", "")
    assert await snapshot(target.url) == await snapshot(node.url)
    assert node.versions.registry.own in target.versions.registry.known()
    await run("rm", DIGESTS[1], "--url", target.url)
    status, output, _ = await run("import", "backup", "--url", target.url, "--json")
    counts = {name: count for name, count in json.loads(output).items() if count}
    assert (status, counts) == (0, {"entries": 14, "present": 13, "deleted": 1})
    await run("import", "backup", "--url", target.url, "--overwrite")
    assert await snapshot(target.url) == await snapshot(node.url)


async def test_a_query_image_is_listed_and_backed_up_but_is_no_vector(run, node, cache, target):
    own = node.versions.registry.own.name
    await cache.encode(b"photo", encoder=own)
    await cache.similar(b"query", encoder=own)
    assert (await run("ls"))[1].count("(query)") == 1
    assert (await run("export", "v.npz", "--encoder", own))[1] == "exported 1 entry to v.npz\n"
    await run("export", "backup")
    await run("import", "backup", "--url", target.url)
    assert await run("ls", "--url", target.url) == await run("ls")


async def test_a_cached_function_hits_after_an_import_and_exports_only_its_images(run, node, cache, target, tmp_path):
    (tmp_path / "photo.jpg").write_bytes(b"photo")
    calls = []

    def call_through(url):
        with SyncClient(url) as client:

            @cached(name="embed", version="1", client=client)
            def embed(path, scale=1):
                calls.append(scale)
                return scale * FEATURES[0, 0]

            return embed("photo.jpg").tolist(), embed("photo.jpg", 2).tolist()

    expected = await asyncio.to_thread(call_through, node.url)
    assert (await run("export", "v.npz", "--encoder", "embed"))[1] == "exported 1 entry to v.npz\n"
    assert np.load("v.npz")["vectors"][0] == pytest.approx(FEATURES[0, 0] / np.linalg.norm(FEATURES[0, 0]))
    await run("export", "backup")
    await run("import", "backup", "--url", target.url)
    assert (await asyncio.to_thread(call_through, target.url), calls) == (expected, [1, 2])


async def test_a_listing_says_why_no_member_can_be_named(run, node, cache, monkeypatch):
    monkeypatch.setattr(IsolationDetector, "is_offline", lambda *_: True)
    status, _, errors = await run("ls", "-q")
    assert (status, f"the rest of the cluster ({node.name} has no network)" in errors) == (1, True)


async def test_an_unresponsive_member_stops_an_export_unless_it_may_be_partial(run, node, cluster, cache, tmp_path):
    await cluster.add_dead_peer(node)
    status, output, errors = await run("ls", "-q")
    assert (status, len(output.split()), "cannot be reached: gone" in errors) == (1, COUNT, True)
    warning, remedy = errors.splitlines(keepends=True)
    assert "--partial" in remedy
    assert await run("ls", "-q", "--partial") == (0, output, warning)
    for name in EXPORTS:
        status, _, errors = await run("export", name)
        assert (status, "--partial" in errors, list(tmp_path.iterdir())) == (1, True, [])
    for name in EXPORTS:
        assert (await run("export", name, "--partial"))[0] == 0
    assert "this export is partial" in (await run("import", "backup"))[2]
    assert "gone" in str(np.load("vectors.npz")["warning"])
    assert b"gone" in pyarrow.parquet.read_metadata("vectors.parquet").metadata[b"warning"]


@pytest.mark.slow
@for_each("name", EXPORTS)
async def test_an_interrupted_export_leaves_the_previous_one(run, cache, tmp_path, monkeypatch, name):
    def files():
        return {path: path.is_file() and path.read_bytes() for path in tmp_path.rglob("*")}

    fetch = Listing.fetch_page

    async def fail_at_the_end(listing, **options):
        if (page := await fetch(listing, **options)) is None and options:
            raise OSError(28, "No space left on device")
        return page

    for _ in range(2):
        before = files()
        with monkeypatch.context() as patch:
            patch.setattr(Listing, "fetch_page", fail_at_the_end)
            assert (await run("export", name))[0] == 2
        assert (await run("export", name, "--camera", "none"))[0] == 1
        assert files() == before
        assert (await run("export", name))[0] == 0
    assert len(files()) == len(before)


async def test_a_killed_export_cannot_be_imported_and_the_next_one_cleans_up(run, cache, tmp_path):
    await run("export", "backup")
    (tmp_path / "backup" / MANIFEST_NAME).unlink()
    (tmp_path / "backup" / "mine.pack").write_text("not ours")
    left = set((tmp_path / "backup").iterdir())
    status, _, errors = await run("import", "backup")
    assert (status, "interrupted" in errors) == (1, True)
    await run("export", "backup")
    assert left & set((tmp_path / "backup").iterdir()) == {tmp_path / "backup" / "mine.pack"}


@pytest.fixture
async def backup(run, node, cache, tmp_path):
    """An intact export at `path`, and the `entries` that it was made from."""
    assert (await run("export", "backup"))[0] == 0
    return SimpleNamespace(path=tmp_path / "backup", entries=await snapshot(node.url))


@pytest.mark.slow
@for_each("seed", range(8))
async def test_a_damaged_pack_is_named_and_the_rest_is_imported(run, cluster, serve, backup, tmp_path, seed):
    rng = random.Random(seed)
    target = await cluster.start("far", encoder=None, cluster=f"other-{seed}")
    await serve(target)
    copy = shutil.copytree(backup.path, tmp_path / f"copy-{seed}")
    (path,) = copy.glob("*-00001.pack")
    data = bytearray(path.read_bytes())
    if seed == 0:
        path.unlink()
    elif seed < 3:
        path.write_bytes(data[: rng.randrange(len(data)) * (seed - 1)])
    else:
        data[[64 + 130, 64, -70, -60, -1][seed - 3]] ^= 1 << rng.randrange(8)
        path.write_bytes(data)
    status, output, errors = await run("import", copy, "--url", target.url)
    assert (status, path.name in errors, "not imported because of errors" in output) == (1, True, True)
    imported = await snapshot(target.url)
    assert len(imported) == (COUNT - 1 if seed in (3, 4) else COUNT - 5)
    assert imported.items() <= backup.entries.items()


@for_each(
    ("edit", "message"),
    [
        (lambda text: text[:-10], "is damaged"),
        (lambda text: '{"parts": [' + "{}," * 5_000_000 + "{}]}", "missing required field"),
        (lambda text: "[" * 100_000, "is damaged"),
        (lambda text: text.replace('"format": 1', '"format": 2'), "has format 2; this release reads 1"),
        (lambda text: text.replace('"name": "', '"name": "../'), "is damaged"),
    ],
)
async def test_a_damaged_manifest_is_refused(run, backup, edit, message):
    path = backup.path / MANIFEST_NAME
    intact = path.read_text()
    path.write_text(edit(intact))
    status, _, errors = await run("import", backup.path)
    path.write_text(intact)
    assert (status, message in errors) == (1, True)


@pytest.mark.slow
async def test_an_import_that_does_not_fit_says_so(run, cache, cluster, serve):
    await cache.put_many((f"{number:064x}", FEATURES[0]) for number in range(100 - COUNT))
    await run("export", "backup")
    small = await cluster.start("small", encoder=None, cluster="other", memory_bytes=16 << 10)
    await serve(small)
    status, _, errors = await run("import", "backup", "--url", small.url)
    kept = len((await run("ls", "-q", "--url", small.url))[1].split())
    assert (status, f"{100 - kept} of 100 were evicted" in errors) == (1, True)


async def test_an_import_fails_if_the_whole_backup_has_expired(run, backup, cluster, serve, monkeypatch):
    far = await cluster.start("far", encoder=None, cluster="other", max_age_s=3600)
    await serve(far)
    monkeypatch.setattr(AgeLimit, "is_expired", lambda *_: True)
    status, output, _ = await run("import", backup.path, "--url", far.url)
    assert (status, output) == (1, f"imported 0 of {COUNT} entries; {COUNT} older than --max-age\n")
    verdicts = iter([True])
    monkeypatch.setattr(AgeLimit, "is_expired", lambda *_: next(verdicts, False))
    status, output, _ = await run("import", backup.path, "--url", far.url)
    assert (status, output) == (0, f"imported {COUNT - 1} of {COUNT} entries; 1 older than --max-age\n")


async def test_an_invalidated_encoder_does_not_stop_the_others(run, cache, target):
    await cache.put(DIGESTS[0], FEATURES[1], encoder="yours", version="2")
    await run("export", "backup")
    await target.invalidator.invalidate("mine", "2", immediately=True)
    status, output, errors = await run("import", "backup", "--url", target.url)
    assert (status, output.startswith("imported 1 of 13"), errors.count("2 is current")) == (1, True, 1)


async def test_parquet_and_npz_hold_the_vectors_that_search_compares(run, cache):
    for name in ("v.parquet", "v.npz"):
        assert await run("export", name) == (0, f"exported 12 entries to {name}\n", "")
    rows, arrays = pyarrow.parquet.read_table("v.parquet").to_pylist(), np.load("v.npz")
    digests, matrix = arrays["digests"].tolist(), arrays["vectors"]
    assert [(row["digest"], row["name"], row["vector"]) for row in rows] == list(
        zip(digests, arrays["names"].tolist(), matrix.tolist(), strict=True)
    )
    cosines = dict(zip(digests, matrix @ matrix[digests.index(DIGESTS[0])], strict=True))
    for match in await cache.similar(DIGESTS[0], COUNT):
        assert cosines[f"sha256:{match.digest}"] == pytest.approx(match.cosine, abs=1e-5)
    assert rows[digests.index(DIGESTS[0])]["labels"] == [
        {"name": HOSTILE, "camera": "", "time": None, "last_time": None, "uri": ""}
    ]
    is_frame = arrays["label_rows"] == digests.index(DIGESTS[1])
    assert arrays["label_cameras"][is_frame].tolist() == ["yard", "door"]
    assert arrays["label_times"][is_frame, 0].tolist() == [1_800_000_000, 1_700_000_000]
    assert (arrays["label_names"][~is_frame].tolist(), arrays["encoder"]) == ([HOSTILE], "mine@1")


@for_each(
    ("arguments", "message"),
    [
        (["export", "v.parquet"], "takes one encoder, but there are mine@1, yours@2"),
        (["export", "v.npz", "--encoder", "mine", "--pooling", "model"], "do not include a pooled output"),
        (["export", "v.csv"], "expected a directory, or a file that ends in .parquet or .npz"),
        (["export", "backup", "--pooling", "mean"], "packs keep every token"),
        (["export", "no/backup"], "no/backup: No such file"),
        (["export", "no/v.npz", "--encoder", "mine"], "no/v.npz: No such file"),
        (["import", "v.npz"], "cannot be imported"),
        (["import", "nothing"], "nothing: No such file"),
    ],
)
async def test_a_usage_error_writes_nothing(run, cache, tmp_path, arguments, message):
    await cache.put(DIGESTS[0], FEATURES[1], encoder="yours", version="2")
    status, _, errors = await run(*arguments)
    assert (status, list(tmp_path.iterdir())) == (2, [])
    assert message in errors


@pytest.mark.slow
async def test_a_partial_export_replaces_a_larger_one_only_on_request(run, node, cluster, cache):
    for name in EXPORTS:
        assert (await run("export", name))[0] == 0, name
    await cache.forget(DIGESTS[5])
    await cluster.add_dead_peer(node)
    for name in EXPORTS:
        status, _, errors = await run("export", name, "--partial")
        reason = "lacks 1 of its 12 entries" if name == "backup" else "has 12 entries and this partial export has 11"
        assert (status, reason in errors, "cannot be reached: gone" in errors) == (1, True, True), name
        assert (await run("export", name, "--partial", "--replace"))[0] == 0, name


def read_files(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


async def test_a_filtered_export_replaces_a_full_one_only_on_request(run, cache, tmp_path):
    await cache.put(DIGESTS[0], FEATURES[1], encoder="yours", version="2")
    assert (await run("export", "backup"))[0] == 0
    for flag, value in (("--encoder", "yours"), ("--camera", "door"), ("--since", "2020-01-01")):
        copy = shutil.copytree("backup", tmp_path / flag.lstrip("-"))
        files = read_files(copy)
        status, _, errors = await run("export", copy, flag, value)
        assert (status, "lacks 12 of its 13 entries" in errors, read_files(copy)) == (1, True, files), flag
        assert (await run("export", copy, flag, value, "--replace"))[0] == 0, flag


async def test_a_larger_export_that_lacks_a_key_keeps_the_backup_and_suggests_a_directory(run, cache, backup):
    similar = [f"{number:064x}" for number in (0, 1, 256, 2**64, 2**255)]  # They differ in one bit, or end in zeros.
    await cache.put_many((digest, FEATURES[0]) for digest in similar[:2])
    await cache.put(DIGESTS[0], FEATURES[1], encoder="yours", version="2")
    await cache.put(DIGESTS[7], FEATURES[1])
    assert (await run("export", "backup"))[0] == 0
    files = read_files(backup.path)
    for digest in (*similar[:2], DIGESTS[1]):
        await cache.forget(digest)
    await cache.put_many((digest, FEATURES[0]) for digest in similar[2:])
    await cache.put(similar[0], FEATURES[1], encoder="yours", version="2")
    status, output, errors = await run("export", "backup")
    assert (status, output, read_files(backup.path)) == (1, "", files)
    assert "lacks 3 of its 15 entries and the labels of 1 of its entries" in errors
    (suggestion,) = shlex.split(errors.partition("such as ")[2].partition(", or add --replace")[0])
    assert (await run("export", suggestion))[0] == 0
    assert (await run("export", "backup", "--replace"))[:2] == (0, "exported 16 entries to backup\n")


async def test_an_export_that_lacks_only_labels_keeps_the_backup(run, cache, backup):
    await cache.forget(DIGESTS[0])
    await cache.put(DIGESTS[0], FEATURES[0])
    status, _, errors = await run("export", "backup")
    assert (status, "because this export lacks the labels of 1 of its entries." in errors) == (1, True)


@for_each("pattern", [MANIFEST_NAME, "*-00001.pack", "*.labels.pack"])
async def test_a_backup_whose_keys_cannot_be_read_is_replaced_only_on_request(run, backup, pattern):
    path = min(backup.path.glob(pattern))
    path.write_bytes(path.read_bytes()[:-10])
    files = read_files(backup.path)
    status, _, errors = await run("export", "backup")
    assert (status, "cannot be compared" in errors, path.name in errors) == (1, True, True)
    assert read_files(backup.path) == files
    assert (await run("export", "backup", "--replace"))[0] == 0
    assert (await run("import", "backup"))[0] == 0


@for_each("name", EXPORTS[1:])
async def test_a_complete_file_of_vectors_may_shrink(run, cache, name):
    assert (await run("export", name))[0] == 0
    assert (await run("export", name, "--camera", "door"))[:2] == (0, f"exported 1 entry to {name}\n")


async def test_a_manifest_without_filters_is_read_and_protects_its_entries(run, cache, tmp_path):
    await cache.put(DIGESTS[0], FEATURES[1], encoder="yours", version="2")
    await run("export", "backup")
    path = tmp_path / "backup" / MANIFEST_NAME
    manifest = json.loads(path.read_text())
    del manifest["filters"]
    path.write_text(json.dumps(manifest))
    assert (await run("export", "backup", "--encoder", "yours"))[0] == 1
    assert (await run("import", "backup"))[0] == 0
    assert (await run("export", "backup"))[0] == 0


async def test_the_remedy_for_a_member_that_is_gone_can_be_pasted(run, node, cluster, cache):
    peer = await cluster.start("old server", encoder=None, cluster="other")
    absence = messages.Absence(peer.id, peer.boot, peer.name, *peer.peer_address, 0, messages.Presence.AWAY)
    node.roster.known.merge([absence])
    status, _, errors = await run("export", "backup")
    assert (status, "old server may hold the only copy" in (await run("status"))[1]) == (1, True)
    assert (await run("retire", "nobody"))[0] != 0
    assert (await run(*shlex.split(errors.rpartition("edgecache ")[2])))[0] == 0
    assert (await run("export", "backup"))[0] == 0


async def test_member_that_vanished_is_named_but_fails_nothing(run, node, cluster, cache):
    def list_in_python():
        with SyncClient(node.url) as client:
            listing = client.entries()
            return len(list(listing)), listing.vanished, listing.unanswered, listing.warning

    commands = ("ls",), ("ls", "-q"), ("export", "backup"), ("export", "backup", "--json")
    before = [await run(*command) for command in commands]
    peer = await cluster.start("old camera", encoder=None, cluster="other")
    absence = messages.Absence(peer.id, peer.boot, peer.name, *peer.peer_address, 0, messages.Presence.REPLICATED, 1)
    node.roster.known.merge([absence])
    for command, (status, output, errors) in zip(commands, before, strict=True):
        after = await run(*command)
        assert after[:2] == (0, output) == (status, output)
        (notice,) = after[2].removeprefix(errors).splitlines()
        assert "old camera has stopped responding, and anything it has stored since is missing" in notice
    assert await asyncio.to_thread(list_in_python) == (COUNT, {"old camera"}, set(), "")
    assert (await run(*shlex.split(notice.rpartition("edgecache ")[2])))[0] == 0
    assert await run("ls") == before[0]


async def test_ls_tells_a_reflashed_device_from_its_old_id(run, node, cluster, cache):
    old = await cluster.start("old", encoder=None, cluster="other")
    absence = messages.Absence(old.id, old.boot, node.name, *old.peer_address, 0, messages.Presence.REPLICATED, 1)
    node.roster.known.merge([absence])
    status, _, notice = await run("ls", "-q")
    assert (status, f"{node.name} (old ID {old.id[:8]}) has stopped responding" in notice) == (0, True)
    assert (await run(*shlex.split(notice.rpartition("edgecache ")[2])))[0] == 0
    assert (await run("ls", "-q"))[2] == ""


async def test_status_counts_the_entries_with_a_single_copy(run, node, cache):
    assert "replicas  2 per entry" in (await run("status"))[1]
    for key in [key for key in node.store.keys() if format_digest(key[:32]) in DIGESTS[4:7]]:  # noqa: SIM118
        node.store.evict(key)
    assert "3 of 12 entries have a single copy instead of 2" in (await run("status"))[1]


@pytest.fixture
def clock(monkeypatch):
    """Nodes that start after this fixture date their additions `clock.ahead_s` later."""
    clock = SimpleNamespace(ahead_s=0)

    def create_log(memory_bytes, uptime):
        return AdditionLog(memory_bytes, lambda: uptime() + clock.ahead_s)

    monkeypatch.setattr("edgecache.node.node.AdditionLog", create_log)
    return clock


async def test_added_since_selects_old_photographs_that_were_just_labeled(clock, run, cache):
    clock.ahead_s = 3600
    await cache.label(DIGESTS[3], name="trip.jpg", time=1_000_000_000)
    await cache.put(DIGESTS[4], FEATURES[0])
    assert sorted((await run("ls", "-q", "--added-since", "30m"))[1].split()) == sorted(DIGESTS[3:5])
    assert len((await run("ls", "-q", "--added-since", "2h"))[1].split()) == COUNT


@for_each("name", EXPORTS)
async def test_only_its_owner_can_read_an_export(run, cache, tmp_path, name):
    assert (await run("export", name))[0] == 0
    assert {path.stat().st_mode & 0o077 for path in tmp_path.rglob("*")} == {0}


class Shop:
    """Three photographs, and the commands and client of one node."""

    def __init__(self, run, cache, url):
        self.run = lambda *arguments: run(*arguments, "--url", url)
        self.cache = cache
        self.digests = [digest_of(b"\0%d" % number).hex() for number in range(3)]

    async def scan(self, *folders):
        assert (await self.run("put", "--label", "--prune", "--yes", *(folders or ["photos"])))[0] == 0

    async def correct(self, number, value):
        features = await self.cache.get(self.digests[number])
        await self.cache.put(
            self.digests[number], np.full(features.shape, value, "f4"), encoder=features.key.encoder.name
        )

    async def is_corrected(self, number, value):
        return np.allclose((await self.cache.get(self.digests[number])).array, value)

    async def names(self):
        return sorted([label.name async for entry in self.cache.entries() for label in entry.labels])


@pytest.fixture
async def start_shop(run, cluster, serve, connect, tmp_path, monkeypatch):
    """Provide `await start_shop()`, which returns a `Shop` with a wiped node."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(pack, "ENTRIES_MAX", 2)
    (tmp_path / "photos").mkdir()
    for number in range(3):
        (tmp_path / f"photos/{number}.jpg").write_bytes(b"\0%d" % number)
    names = iter("abc")

    async def start():
        node = await cluster.start(name := next(names), cluster=name)
        await serve(node)
        return Shop(run, await connect(node), node.url)

    return start


@pytest.fixture
async def shop(start_shop):
    """A shop that has exported its photographs with article numbers and one corrected value."""
    shop = await start_shop()
    await shop.scan()
    for number, digest in enumerate(shop.digests):
        await shop.cache.label(digest, name=f"article-{number}")
    await shop.correct(0, 7)
    assert (await shop.run("export", "backup"))[0] == 0
    return shop


@pytest.mark.parametrize("is_from_0_12", [False, True])
async def test_a_scan_after_a_wipe_does_not_defeat_the_backup(shop, start_shop, tmp_path, is_from_0_12):
    expected = await shop.names()
    assert len(expected) == 6
    if is_from_0_12:
        path = tmp_path / "backup" / MANIFEST_NAME
        path.write_text(path.read_text().replace("has_puts", "unknown"))
    for _ in range(2):  # The restored entries must make a backup that is as good.
        shop = await start_shop()
        await shop.scan()
        status, _, errors = await shop.run("export", "backup")
        assert status == 1
        assert "lacks the labels of 3 of its entries and the values that were put for 1 of its entries" in errors
        assert (await shop.run("import", "backup"))[:2] == (0, "imported 3 of 3 entries\n")
        assert (await shop.names(), await shop.is_corrected(0, 7)) == (expected, True)
        assert shop.digests[0] in [match.digest for match in await shop.cache.similar(shop.digests[1], since=0)]
        assert (await shop.run("import", "backup"))[:2] == (0, "imported 0 of 3 entries; 3 already cached\n")
        assert (await shop.run("export", "backup"))[0] == 0


async def test_a_put_stays_one_in_the_backup_of_a_restored_cluster(shop, start_shop):
    restored = await start_shop()
    assert [(await restored.run(command, "backup"))[0] for command in ("import", "export")] == [0, 0]
    wiped = await start_shop()
    await wiped.scan()
    assert (await wiped.run("import", "backup"))[0] == 0
    assert await wiped.is_corrected(0, 7)


@pytest.mark.parametrize("is_wiped", [False, True])
async def test_what_was_removed_or_replaced_stays_so_and_fails_no_export(shop, start_shop, tmp_path, is_wiped):
    if is_wiped:
        shop = await start_shop()
        await shop.scan()
        await shop.cache.label(shop.digests[1], name="article-1")
    await shop.correct(0, 8)
    await shop.cache.unlabel(shop.digests[1], name="article-1")
    await shop.cache.forget(shop.digests[2])
    (tmp_path / "photos").rename("moved")
    await shop.scan("moved", "photos")
    assert (await shop.run("import", "backup"))[0] == 0
    assert await shop.names() == ["article-0", "moved/0.jpg", "moved/1.jpg", "moved/2.jpg"]
    assert await shop.is_corrected(0, 8)
    assert (await shop.run("export", "backup"))[0] == 0


async def test_an_older_backup_brings_back_no_label_that_a_newer_one_has_removed(shop, start_shop):
    await shop.cache.unlabel(shop.digests[1], name="article-1")
    assert (await shop.run("export", "newer"))[0] == 0
    wiped = await start_shop()
    await wiped.scan()
    assert [(await wiped.run("import", name))[0] for name in ("newer", "backup")] == [0, 0]
    assert await wiped.names() == await shop.names()

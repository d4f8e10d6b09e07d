"""`edgecache put` on a folder: times, exclusions, pruning and evictions."""

import errno
import json
import os
import shutil
import socket
from pathlib import Path

import numpy as np
import pytest
from edgecache import Refused
from edgecache.cli.indexing import file_labels
from edgecache.cli.indexing.file_labels import file_uri
from edgecache.cli.support import fit_check
from edgecache.client.core.core import ClientCore
from edgecache.client.listing import Listing
from edgecache.protocol.keys import digest_of

FILES = ["photos/a.jpg", "photos/b.jpg", "photos/trip/c.jpg", "photos/trip/d 100%é.png"]


def write(path, text=None):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_bytes(os.fsencode("\0" + os.path.abspath(path) if text is None else text))


@pytest.fixture
async def names(run, node, connect, tmp_path, monkeypatch):
    """Index `FILES`, and provide `await names()`, which lists every label that a search returns."""
    monkeypatch.chdir(tmp_path)
    for path in FILES:
        write(path)
    assert (await run("put", "--label", "photos"))[0] == 0
    cache = await connect(node)

    async def list_names():
        matches = await cache.similar(b"query", 100)
        return sorted(label.name or label.camera for match in matches for label in match.labels)

    return list_names


async def test_query_file_is_not_a_result(run, names):
    write("visitor.jpg")
    assert (await run("similar", "visitor.jpg"))[0] == 0
    assert len((await run("similar", FILES[0]))[1].splitlines()) == len(FILES) - 1


async def test_indexing_again_updates_the_time_and_adds_no_label(run, names):
    os.utime(FILES[1], (1e9, 1e9))
    await run("put", "--label", Path.cwd() / "photos")
    await run("put", "--label", "photos")
    assert await names() == FILES
    (old,) = json.loads((await run("similar", FILES[0], "--until", "2002-01-01", "--json"))[1])["similar"]
    assert [(label["name"], label["time"]) for label in old["labels"]] == [(FILES[1], 1e9)]
    assert FILES[1] not in (await run("similar", FILES[0], "--since", "1h"))[1]


async def test_excluded_files_and_nas_folders_are_skipped(run, names):
    for folder in ("#recycle", "@Recycle", "#snapshot", "@Recently-Snapshot", "$Recycle.Bin", "trip/drafts"):
        write(f"photos/{folder}/x.jpg")
    output = (await run("put", "photos", "--exclude", "*.png", "--exclude", "trip/drafts/", "--json"))[1]
    assert [row["image"] for row in json.loads(output)] == FILES[:3]
    output = (await run("put", *FILES[:2], "--exclude", "./photos/a.jpg", "--json"))[1]
    assert [row["image"] for row in json.loads(output)] == FILES[1:2]
    assert (await run("put", "photos", "--exclude", ""))[0] == 2


async def test_empty_search_text_is_refused(run, names):
    status, output, errors = await run("similar", "--text", " ")
    assert (status, output, "The search text is empty" in errors) == (2, "", True)


async def test_prune_follows_edits_moves_and_deletes(run, names):
    old = digest_of(b"\0" + bytes(Path.cwd() / FILES[0])).hex()
    write(FILES[0], "edited")
    os.rename(FILES[1], "photos/trip/b.jpg")
    os.remove(FILES[3])
    write("photos/empty.jpg", "")  # One bad file does not prevent pruning.
    status, output, errors = await run("put", "--label", "--prune", "photos/")
    assert (status, f"sha256:{old}  {FILES[0]}  pruned" in output, "3 labels pruned" in errors) == (1, True, True)
    assert [line.split()[1] for line in output.splitlines() if line.endswith("pruned, moved")] == [FILES[1]]
    assert await names() == [FILES[0], "photos/trip/b.jpg", FILES[2]]
    shutil.rmtree("photos/trip")
    await run("put", "--label", "--prune", "photos")
    assert await names() == FILES[:1]


async def test_prune_keeps_labels_of_other_directories_hosts_and_cameras(run, names, node, connect, monkeypatch):
    cache = await connect(node)
    await cache.label(FILES[0], camera="door")
    await cache.label(FILES[0], name="photos/mine.jpg")
    for path in ("photos-2/e.jpg", "other/photos/f.jpg", "photos/g.jpg"):
        write(path)
    await run("put", "--label", "photos-2")
    with monkeypatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: "another-host")
        patch.setenv("XDG_DATA_HOME", str(Path.cwd() / "another-home"))
        await run("put", "--label", "photos/g.jpg")
        patch.undo()
        patch.chdir("other")
        await run("put", "--label", "photos")
    for path in (FILES[0], "photos-2/e.jpg", "other/photos/f.jpg", "photos/g.jpg"):
        os.remove(path)
    assert (await run("put", "--label", "--prune", "photos"))[0] == 0
    kept = ["door", "photos/mine.jpg", "photos-2/e.jpg", "photos/f.jpg", "photos/g.jpg"]
    assert await names() == sorted(FILES[1:] + kept)


@pytest.mark.slow
@pytest.mark.parametrize("gap", ["unmounted", "all unmounted", "broken link", "unreadable", "excluded"])
async def test_prune_keeps_what_it_cannot_see(run, names, monkeypatch, gap):
    shutil.rmtree("photos" if gap == "all unmounted" else "photos/trip")
    if gap == "broken link":
        os.symlink("missing", "photos/trip")
    elif gap != "excluded":
        os.mkdir("photos" if gap == "all unmounted" else "photos/trip")
    if gap == "unreadable":
        os.remove(FILES[0])  # It may have been moved there.
        listdir = os.listdir
        monkeypatch.setattr(os, "listdir", lambda path: listdir("missing" if path == "photos/trip" else path))
    errors = (await run("put", "--label", "--prune", "photos", "--exclude", "trip" if gap == "excluded" else "x"))[2]
    assert await names() == FILES
    reasons = {"all unmounted": "no images found", "unmounted": "may be unmounted", "excluded": "0 labels pruned"}
    assert reasons.get(gap, "photos/trip cannot be read") in errors


async def test_prune_needs_labels_and_a_directory(run, names):
    for arguments in (["photos"], ["--label", FILES[0]], ["--label", "--name", "a", "photos"]):
        status, _, errors = await run("put", "--prune", *arguments)
        assert (status, "--prune" in errors) == (2, True)


@pytest.mark.slow
@pytest.mark.parametrize("sample_max", [1000, 20])
async def test_put_warns_about_evicted_images(run, cluster, serve, tmp_path, monkeypatch, sample_max):
    monkeypatch.setattr(fit_check, "SAMPLE_MAX", sample_max)
    for number in range(30):
        write(tmp_path / f"{number}.jpg", str(number))
    assert "do not fit" not in (await run("put", tmp_path))[2]
    small = await cluster.start("small", memory_bytes=8 << 10)
    status, _, errors = await run("put", tmp_path, "--url", (await serve(small)).make_url(""))
    amount = f": {30 - len(small.store.memory)} of 30 were evicted" if sample_max > 30 else ": about "
    assert (status, amount in errors, "?output=pooled" in errors) == (0, True, True)


@pytest.mark.slow
async def test_index_that_does_not_fit_fails_but_is_still_pruned(run, cluster, serve, tmp_path):
    small = await cluster.start("small", memory_bytes=128 << 10)  # It holds the images in flight.
    url = (await serve(small)).make_url("")
    for number in range(400):
        write(tmp_path / f"{number}.jpg", str(number))
    status, output, errors = await run("put", "--label", "--prune", tmp_path, "--url", url)
    assert (status, "were evicted" in errors, "prune" in (output + errors).lower()) == (1, True, True)


async def test_prune_covers_the_labels_of_every_encoder(run, names, node, connect):
    cache = await connect(node, encoder="other", version="1")
    digest = "ab" * 32
    await cache.put(digest, np.ones((1, 4), "f4"))
    await cache.label(digest, name=FILES[0], uri=file_uri(FILES[0]))
    os.remove(FILES[0])
    assert (await run("put", "--label", "--prune", "photos"))[2].endswith("2 labels pruned\n")
    assert ([entry.labels async for entry in cache.entries()], await names()) == ([[]], FILES[1:])


async def test_prune_reports_a_member_that_did_not_respond(run, names, node, cluster):
    peer = await cluster.add_peer(node)
    os.remove(FILES[0])
    with cluster.refusing_connections(peer):
        status, _, errors = await run("put", "--label", "--prune", "photos")
    assert (status, "outdated labels may remain" in errors) == (1, True)
    assert await names() == FILES[1:]


@pytest.fixture
def sent(monkeypatch):
    """The names of the labels that are sent. Files go one at a time, and the first fetches the listing."""
    names, label, send = [], ClientCore.send_label, ClientCore.send_labels
    for limit in "IN_FLIGHT_MIN", "IN_FLIGHT_MAX":
        monkeypatch.setattr(f"edgecache.common.concurrency_window.{limit}", 1)
    monkeypatch.setattr(file_labels, "LABELS_PER_PAGE", 1)
    monkeypatch.setattr(ClientCore, "send_label", lambda *args: names.append(args[2].name) or label(*args))
    monkeypatch.setattr(
        ClientCore, "send_labels", lambda *args: names.extend(label.name for _, label in args[2]) or send(*args)
    )
    return names


async def test_only_changed_or_removed_labels_are_sent_again(run, names, sent, node, connect):
    assert ((await run("put", "--label", "--prune", "photos"))[0], sent) == (0, FILES[:1])
    os.utime(FILES[1], (1e9, 1e9))
    await (await connect(node)).unlabel(digest_of(b"\0" + bytes(Path.cwd() / FILES[2])), name=FILES[2])
    sent.clear()
    await run("put", "--label", "photos")
    assert (sent, await names()) == (FILES[:3], FILES)


async def test_label_that_a_put_has_not_renewed_is_sent_again(run, names, sent, node):
    digest = digest_of(b"\0" + bytes(Path.cwd() / FILES[2]))
    await node.writes.put(node.store.peek(digest + node.versions.registry.own.digest))  # As on a member of 0.12.0.
    await run("put", "--label", "photos")
    assert sent == [FILES[0], FILES[2]]


async def test_labels_are_sent_if_the_listing_fails(run, names, sent, monkeypatch):
    async def refuse(self):
        raise Refused(404, "the node runs an older release")

    monkeypatch.setattr(Listing, "fetch_page", refuse)
    assert ((await run("put", "--label", "photos"))[0], sent) == (0, FILES)


async def test_listing_stops_at_the_bound_on_known_labels(run, names, sent, monkeypatch):
    pages, fetch = [], Listing.fetch_page

    async def fetch_one_entry(self):
        self._query = {**self._query, "limit": "1"}
        pages.append(await fetch(self))
        return pages[-1]

    monkeypatch.setattr(Listing, "fetch_page", fetch_one_entry)
    monkeypatch.setattr(file_labels, "KNOWN_LABELS_MAX", 1)
    assert ((await run("put", "--label", "photos"))[0], len(pages)) == (0, 1)
    assert len(sent) >= len(FILES) - 1


async def test_rescan_requests_only_the_files_that_are_not_search_results(run, names, sent, node):
    (encoder,) = node.versions.registry.local
    digests = [digest_of(b"\0" + bytes(Path.cwd() / path)) for path in FILES]
    for digest in digests[2:]:
        node.store.evict(digest + encoder.digest)
    await run("similar", FILES[3])  # Its features return, but as those of a query.
    before = node.status.counters()["requests"]
    status, output, errors = await run("put", "--label", "--prune", "photos")
    skipped = [line for line in output.splitlines() if "unchanged" in line]
    assert skipped == [f"sha256:{digests[1].hex()}  {FILES[1]}  unchanged"]
    assert (status, "1 encoded, 3 already cached" in errors, node.status.counters()["requests"] - before) == (
        0,
        True,
        3,
    )
    assert await names() == FILES
    assert all(row["codec"] for row in json.loads((await run("put", "--label", "--json", "photos"))[1]))
    assert "unchanged" not in (await run("put", "--label", "--exact", "photos"))[1]


async def test_new_files_fetch_no_page_of_the_listing(run, names, sent, monkeypatch):
    monkeypatch.delattr(Listing, "fetch_page")
    for number in range(5):
        write(f"new/{number}.jpg")
    assert ((await run("put", "--label", "new"))[0], len(sent)) == (0, 5)


async def test_scan_names_an_unplugged_drive_until_it_is_excluded(run, names):
    os.symlink("../usb/2019.06", "photos/2019.06")
    status, _, errors = await run("put", "--label", "photos")
    assert (status, "photos/2019.06: broken symlink" in errors, "--exclude" in errors) == (1, True, True)
    assert (await run("put", "--label", "photos", "--exclude", "2019.06"))[0] == 0


@pytest.mark.parametrize("folder", ["photos", "photos/trip"])
async def test_scan_says_that_a_dead_share_was_not_read(run, names, monkeypatch, folder):
    def fail_on_share(call):
        def guarded(path, **options):
            if "photos/trip" in str(path):
                raise OSError(errno.EHOSTDOWN, "Host is down")
            return call(path, **options)

        return guarded

    for name in "stat", "lstat", "listdir":
        monkeypatch.setattr(os, name, fail_on_share(getattr(os, name)))
    status, _, errors = await run("put", "--label", "--prune", "--yes", folder)
    assert (status, "photos/trip: Host is down" in errors, "1 folder was not read" in errors) == (1, True, True)
    assert await names() == FILES


@pytest.mark.slow
@pytest.mark.parametrize("command", [["ls", "-q"], ["similar", FILES[0]], ["export", "backup"]])
async def test_bare_date_in_until_names_the_next_date(run, names, command):
    assert (await run(*command, "--until", "2024-12-31"))[2].count("use --until 2025-01-01\n") == 1
    for other in "2024-12-31T00:00", "1735603200", "7d", "2024-02-30", "9999-12-31":
        assert "use --until" not in (await run(*command, "--until", other))[2]


async def test_put_names_the_copy_that_it_could_not_label_and_succeeds(run, names):
    for number in range(17):
        write(f"copies/{number}.jpg", "\0same")
    status, _, errors = await run("put", "--label", "copies")
    labeled = set(await names()).difference(FILES)
    (missing,) = {f"copies/{number}.jpg" for number in range(17)} - labeled
    assert (status, errors.count("not labeled")) == (0, 1)
    assert f"{missing}: cached, but not labeled" in errors


async def test_refused_label_fails_without_calling_its_image_cached(run, names, monkeypatch):
    async def refuse(*arguments):
        raise Refused(400, "no such entry")

    write("new.jpg")
    monkeypatch.setattr(ClientCore, "send_label", refuse)
    monkeypatch.setattr(ClientCore, "send_labels", refuse)
    status, _, errors = await run("put", "--label", "new.jpg")
    assert (status, await names()) == (1, FILES)
    assert "new.jpg: not labeled: " in errors
    assert "no such entry" in errors


@pytest.mark.parametrize("refusal", [None, Refused(413, "")])
async def test_folder_sends_its_labels_in_batches_unless_the_node_refuses_those(refusal, run, names, monkeypatch):
    added = [f"more/{number}.jpg" for number in range(20)]
    for path in added:
        write(path)
    sizes, send_labels = [], ClientCore.send_labels

    async def count_labels(core, encoder, labels):
        sizes.append(len(labels))
        if refusal is not None:
            raise refusal
        return await send_labels(core, encoder, labels)

    monkeypatch.setattr(ClientCore, "send_labels", count_labels)
    monkeypatch.setattr(file_labels, "BATCH_LABELS_MAX", 10)  # More than the window has places.
    monkeypatch.setattr(file_labels, "GATHER_S", 60 if refusal is None else 0.01)
    assert (await run("put", "--label", "more"))[0] == 0
    assert await names() == sorted(FILES + added)
    assert refusal or sizes == [10, 10]

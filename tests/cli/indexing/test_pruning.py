"""A search shows a library as it is now, after its files are edited or moved and its device is renamed."""

import json
import os
import random
import shutil
import socket
from pathlib import Path

import numpy as np
import pytest
from edgecache.cli.indexing import file_labels
from edgecache.cli.indexing.file_labels import file_uri
from edgecache.cli.support import device_id
from edgecache.common.hardware import HardwareFingerprint
from edgecache.protocol.keys import digest_of
from edgecache.protocol.label_records import packed_record_key
from edgecache.protocol.messages import Loss

from tests.fakes import features_of

SCAN = "put", "--label", "--prune"
FILES = [f"old/{number} é.jpg" for number in range(4)]
FIRST = digest_of(b"\0" + FILES[0].encode())
MOVED = [path.replace("old", "new") for path in FILES]


@pytest.fixture
def become(monkeypatch):
    def call(host, board="first"):
        monkeypatch.setattr(socket, "gethostname", lambda: host)
        monkeypatch.setattr(device_id, "read_hardware_fingerprint", lambda: HardwareFingerprint((board,)))

    return call


@pytest.fixture
def search(run, node, become, tmp_path, monkeypatch):
    """Write `FILES`, and provide `await search()`, which returns the names of each result of a text search."""
    monkeypatch.chdir(tmp_path)
    become("raspberrypi")
    os.mkdir("old")
    for path in FILES:
        Path(path).write_bytes(b"\0" + path.encode())

    async def ignore_tags(image):
        return features_of(image.partition(b"#")[0])

    async def call(*flags):
        result = json.loads((await run("similar", "--text", "a cat", "--json", *flags))[1])
        assert not result["warning"]
        return sorted("+".join(label["name"] for label in match["labels"]) for match in result["similar"])

    monkeypatch.setattr(node.encoder, "encode", ignore_tags)
    return call


@pytest.mark.parametrize("copies", [10, 20])
@pytest.mark.parametrize("scanned", [["old"], ["old/a", "old/b"]], ids=["parent", "both"])
async def test_moved_copies_of_one_image_keep_their_labels(run, search, copies, scanned):
    os.mkdir("old/a")
    for path in [Path(f"old/a/{number}.jpg") for number in range(copies)]:
        path.write_bytes(b"\0copy")
    assert (await run(*SCAN, "old/a"))[0] == 0
    os.rename("old/a", "old/b")
    status, _, errors = await run(*SCAN, *scanned)
    (names,) = [result.split("+") for result in await search() if result not in FILES]
    assert (status, [name[:6] for name in names]) == (0, ["old/b/"] * min(copies, 16))
    assert errors.count("not labeled") == max(0, copies - 16)
    assert "another encoder" not in errors


@pytest.mark.slow
async def test_tagged_moved_and_renamed_library_has_each_file_once(run, search, become, node, cluster, serve):
    peers = [await cluster.add_peer(node, name, encoder=None) for name in ("kitchen", "hall")]
    for tag in (b"", b"#rating", b"#keyword"):
        for path in map(Path, FILES):
            path.write_bytes(path.read_bytes() + tag)
        assert (await run(*SCAN, "old"))[0] == 0
    os.rename("old", "new")
    become("attic")
    assert ((await run(*SCAN, "new"))[0], (await run(*SCAN, "old"))[0]) == (0, 0)
    await serve(peers[0])
    for flags in (("-k", 4), ("-k", 100), ("--since", "1h"), ("-k", 4, "--url", peers[0].url)):
        assert await search(*flags) == MOVED


async def test_pruned_image_is_a_hit_and_returns_with_a_label(run, search, node, connect):
    cache, digest = await connect(node), FIRST
    await run(*SCAN, "old")
    before = await cache.get(digest)
    os.remove(FILES[0])
    await run(*SCAN, "old")
    assert (await search(), (await run("ls"))[1].count("(pruned)")) == (FILES[1:], 1)
    assert np.array_equal((await cache.get(digest)).array, before.array)
    await cache.label(digest, name="back")
    assert await search() == ["back", *FILES[1:]]
    await cache.unlabel(digest, name="back")
    assert await search() == ["", *FILES[1:]]


async def test_moved_image_stays_a_result_of_a_second_model(run, search, node, connect):
    cache, digest = await connect(node, encoder="other@1"), FIRST
    await cache.put(digest, [1.0, 2.0])
    await cache.label(digest, name=FILES[0], uri=file_uri(FILES[0]))
    os.rename(FILES[0], "old/renamed.jpg")
    status, _, errors = await run(*SCAN, "old")
    assert (status, "--encoder other@1" in errors) == (0, True)
    assert [(entry.labels, entry.is_pruned) async for entry in cache.entries()] == [([], False)]


async def test_backup_keeps_the_mark_and_vectors_omit_the_image(run, search, cluster, serve):
    await run(*SCAN, "old")
    os.remove(FILES[0])
    await run(*SCAN, "old")
    assert "exported 3 " in (await run("export", "vectors.npz"))[1]
    assert "exported 4 " in (await run("export", "backup"))[1]
    await serve(other := await cluster.start("other"))
    await run("import", "backup", "--url", other.url)
    assert await search("--url", other.url) == FILES[1:]


async def test_missing_directory_keeps_last_labels_until_confirmed(run, search):
    shutil.copy(FILES[0], "old/copy.jpg")  # A label in the same directory is not elsewhere.
    await run(*SCAN, "old")
    os.rename("old", "new")
    for path in (MOVED[0], "new/copy.jpg"):
        os.remove(path)
    status, _, errors = await run(*SCAN, "new", "old")
    assert (status, "kept 2 labels" in errors, FILES[0] in errors, "--yes" in errors) == (1, True, True, True)
    assert (await run(*SCAN, "old", "--yes", "--exclude", "copy.jpg"))[0] == 0
    assert await search() == [*MOVED[1:], "old/copy.jpg"]
    assert (await run(*SCAN, "old", "--yes"))[0] == 0
    for typo in ("ne", "", "old/.."):
        assert (await run(*SCAN, typo, "--yes"))[0] == 2
    assert await search() == MOVED[1:]


async def test_renamed_device_owns_its_labels_and_a_clone_does_not(run, search, become):
    await run(*SCAN, "old")
    become("attic")
    os.remove(FILES[0])
    await run(*SCAN, "old")
    assert await search() == FILES[1:]
    become("attic", board="clone")
    await run(*SCAN, "old")
    assert await search() == [f"{path}+{path}" for path in FILES[1:]]
    shutil.rmtree("old")
    assert "kept 3 labels of another device" in (await run(*SCAN, "old", "--yes"))[2]
    assert await search() == FILES[1:]


async def test_label_without_an_id_is_ours_only_under_the_current_host_name(run, search, become, node, connect):
    cache = await connect(node)
    for path in FILES:
        await cache.label(path, name=path, uri=file_uri(path))
    os.remove(FILES[0])
    await run("put", "--label", "old")
    assert sorted([bool(label.device) async for each in cache.entries() for label in each.labels]) == [0, 1, 1, 1]
    for host, expected in (("attic", FILES), ("raspberrypi", FILES[1:])):
        become(host)
        await run(*SCAN, "old")
        assert await search() == expected


async def test_move_names_the_other_encoder_to_rescan_with(run, search, node, connect):
    cache = await connect(node, encoder="other?output=pooled@1")
    await cache.put(FIRST, [1.0, 2.0])
    await cache.label(FIRST, name=FILES[0], uri=file_uri(FILES[0]))
    await run(*SCAN, "old")
    os.rename("old", "new")
    status, _, errors = await run(*SCAN, "new", "old")
    assert (status, "--encoder 'other?output=pooled@1'" in errors, "--yes" in errors) == (1, True, False)
    assert [label.name async for entry in cache.entries() for label in entry.labels] == FILES[:1]


async def test_former_path_does_not_stand_in_for_an_unplugged_drive(run, search):
    await run(*SCAN, "old")
    os.rename("old", "new")
    await run(*SCAN, "new")
    os.rename("new", "unplugged")
    assert (await run(*SCAN, "new"))[0] == 1
    os.rename("unplugged", "new")
    assert (await run(*SCAN, "old"))[0] == 0
    assert await search() == MOVED


async def test_lost_file_is_reported_without_failing_a_search_and_can_be_pruned(run, search, node):
    await run(*SCAN, "old")
    (encoder,) = node.versions.registry.local
    node.store.evict(FIRST + encoder.digest)
    node.library.lost.record(Loss(FIRST + encoder.digest, 0, 0, 3600))
    status, output, errors = await run("similar", "--text", "a cat", "--json")
    assert (status, json.loads(output)["lost"]) == (0, 1)
    assert "1 indexed file is lost" in errors
    assert "lost" not in (await run("similar", "--text", "a cat", "--camera", "door"))[2]
    status, output, _ = await run("status")
    assert (status, "degraded  Indexed files are lost: searches miss 1 indexed file" in output) == (0, True)
    assert output.count("edgecache put --label --prune DIR") == 1

    os.remove(FILES[0])
    assert "1 label pruned" in (await run(*SCAN, "old"))[2]
    assert not node.store.files.holds_file_label(packed_record_key(FIRST + encoder.digest))
    assert await search() == FILES[1:]


@pytest.mark.slow
@pytest.mark.parametrize("spelling", [FILES[0].replace("jpg", "JPG"), FILES[0].replace("é", "e\u0301")])
async def test_old_spelling_is_pruned_once_the_new_one_is_labeled(run, search, spelling, monkeypatch):
    await run(*SCAN, "old")
    os.rename(FILES[0], spelling)
    await run(*SCAN, "old", "--exclude", spelling)
    assert await search() == FILES
    lstat = os.lstat  # As on exFAT and APFS, the old spelling still leads to the file.
    monkeypatch.setattr(os, "lstat", lambda path, **options: lstat(spelling if path == FILES[0] else path, **options))
    await run(*SCAN, "old")
    assert await search() == [spelling, *FILES[1:]]


async def test_unreadable_folder_limits_pruning_to_moved_and_replaced_files(run, search, tmp_path):
    await run(*SCAN, "old")
    os.symlink("unplugged", "old/drive")
    os.remove(FILES[0])
    (tmp_path / FILES[1]).write_bytes(b"\0edited")
    os.rename(FILES[3], "old/moved.jpg")
    status, _, errors = await run(*SCAN, "old", "--yes")
    assert (status, "kept 1 label, because old/drive" in errors) == (1, True)
    assert await search() == [*FILES[:3], "old/moved.jpg"]


async def test_empty_directory_is_pruned_only_when_confirmed(run, search):
    await run(*SCAN, "old")
    os.rename("old", "new")
    os.mkdir("old")
    assert "add --yes" in (await run(*SCAN, "old", "new"))[2]
    assert all("old/" in names for names in await search())
    assert ((await run(*SCAN, "old", "--yes"))[0], await search()) == (0, MOVED)


async def test_excluded_folder_leaves_the_index_without_the_originals_of_its_copies(run, search, tmp_path):
    shutil.copytree("old", "copies")
    (tmp_path / "copies/preview.jpg").write_bytes(b"\0preview")
    await run(*SCAN, "old", "copies")
    assert "0 labels pruned" in (await run(*SCAN, "copies", "--exclude", "copies", "--yes"))[2]
    assert (await run(*SCAN, "copies", "--prune-excluded"))[0] == 2
    status, output, _ = await run("put", "--label", "copies", "--exclude", "copies", "--prune-excluded")
    assert (status, output.count("pruned, moved"), await search()) == (0, len(FILES), FILES)


class Tree:
    """A library in the current directory, with one drive behind a link and another on a mount point."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.unplugged = set()
        for folder in "library/a/b", "library/c", "library/mount", "usb":
            os.makedirs(folder)
            Path(folder, "notes.txt").touch()
            for _ in range(3):
                self.write(f"{folder}/{self.invent_name()}.jpg")
        Path("library/a/notes.txt").touch()
        os.symlink("../usb", "library/drive")

    def invent_name(self):
        return f"{self.random.choice('-xé')}{self.random.getrandbits(32)}"

    def write(self, path):
        Path(path).write_bytes(b"\0" + self.random.randbytes(16))

    def list_files(self):
        return sorted(str(path) for top in ("library", "usb") for path in Path(top).rglob("*.jpg"))

    def toggle(self, drive):
        away = f"{os.path.basename(drive)}-away"
        self.unplugged ^= {drive}
        if drive not in self.unplugged:
            os.replace(away, drive)
            return
        os.rename(drive, away)
        if drive == "library/mount":
            os.mkdir(drive)

    def change(self):
        choose = self.random.choice
        folders = sorted(str(path.parent) for top in ("library", "usb") for path in Path(top).rglob("notes.txt"))
        folder = choose([each for each in folders if each not in ("usb", "library/mount")])
        target = f"{choose(folders)}/{self.invent_name()}.jpg"
        if not (files := self.list_files()):
            self.write(target)
            return
        match choose(["move", "delete", "edit", "link", "link folder", "rename", "respell", "drive"]):
            case "move":
                os.rename(choose(files), target)
            case "delete":
                os.remove(choose(files))
            case "edit":
                self.write(choose(files))
            case "link":
                os.link(choose(files), target)
            case "link folder":
                os.symlink(os.path.abspath(folder), f"library/{self.invent_name()}")
            case "rename":
                os.rename(folder, Path(folder).with_name(self.invent_name()))
            case "respell":
                os.rename(folder, Path(folder).with_name(Path(folder).name.swapcase()))
            case "drive":
                self.toggle(choose(["usb", "library/mount"]))

    def plug_in(self):
        for drive in sorted(self.unplugged):
            self.toggle(drive)

    def remove_broken_links(self):
        for path in Path("library").iterdir():
            if not path.exists():
                path.unlink()


def select_true(labels):
    """Return the (digest, name) pairs whose name opens that image."""
    existing = [(digest, name) for digest, name in labels if os.path.isfile(name)]
    return {(digest, name) for digest, name in existing if digest_of(Path(name).read_bytes()).hex() in digest}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 30))])
async def test_names_follow_random_changes_and_no_existing_file_loses_its_label(run, search, seed, monkeypatch):
    async def rescan():
        await run(*SCAN, "library")
        rows = map(str.split, (await run("similar", "--text", "a cat", "-k", 100))[1].splitlines())
        return {(digest, name) for _, digest, *names in rows for name in names}

    monkeypatch.setattr(file_labels, "LABELS_PER_PAGE", 1)
    tree = Tree(seed)
    labels = await rescan()
    for _ in range(4):
        for _ in range(6):
            tree.change()
        meanwhile = await rescan()
        tree.plug_in()
        assert select_true(labels) <= meanwhile
        tree.remove_broken_links()
        labels = await rescan()
        assert select_true(labels) == labels
        assert set(map(os.path.realpath, [name for _, name in labels])) == set(map(os.path.realpath, tree.list_files()))

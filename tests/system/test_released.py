"""Data that earlier releases stored reads back unchanged.

`released/COMMIT.tar.xz` holds what a node of that release wrote, and `released/record.py` adds a new one.

    data/, cloud/    the data directory and the cloud tier: every codec, an invalidated version and a deleted entry
    expected.json    the SHA-256 of the response to each path, or null for an entry that must stay deleted
    entries.json     since bdd5839: what a client saw of payload format 2, notes, names, namespaces and links
    stale-cloud/     since 09a2fa1: the cloud tier before an overwrite and a delete, which the write log records
    cached.json      since 09a2fa1: the results of `cached` functions and modules
    pickles.json     what its programs pickled, which `tests/compat/test_pickled_paths.py` loads
"""

from __future__ import annotations

import json
import re
import tarfile
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from edgecache import SyncClient

from tests.system.nodes import Nodes, RunningNode, until
from tests.system.released.record import FLAGS, MINE, ROOT, call_cached_functions, describe_entries, digest, features

from .releases import ARCHIVES, RELEASES, VERSIONS, since

WITH_WRITE_LOG = since("09a2fa1")


@pytest.fixture
def stored(release: str, tmp_path: Path) -> Path:
    with tarfile.open(ARCHIVES / f"{release}.tar.xz") as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.2 has no filters.
        tar.extractall(tmp_path)
    return tmp_path


def start(nodes: Nodes, data: Path | None = None, cloud: Path | None = None) -> RunningNode:
    disk_flags = ["--disk", "16MiB", "--data-dir", str(data)] if data else []
    node = nodes.start(*FLAGS, *disk_flags, *(["--cloud", f"file://{cloud}"] if cloud else []))
    until(lambda: node.get("/readyz").status == 200, "the node to serve")
    return node


@pytest.mark.smoke
def test_every_earlier_release_in_the_changelog_is_recorded() -> None:
    _, *headings = re.findall(r"^## (.*)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    undated = [re.sub(r"\d{4}-\d\d-\d\d", "DATE", heading) for heading in reversed(headings)]
    assert undated == [f"{version} (DATE, {commit})" for commit, version in VERSIONS.items()]
    assert {archive.name for archive in ARCHIVES.glob("*.tar.xz")} == {f"{commit}.tar.xz" for commit in RELEASES}


@pytest.mark.smoke
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("tier", ["disk", "cloud"])
def test_data_from_earlier_releases_opens_intact(release: str, tier: str, stored: Path, nodes: Nodes) -> None:
    node = start(nodes, data=stored / "data") if tier == "disk" else start(nodes, cloud=stored / "cloud")
    if tier == "cloud" and release in since("0.3.0"):  # An invalidated version stays in the bucket for other sites.
        with SyncClient(node.url) as cache:
            assert cache.get(digest("outdated"), encoder="mine", version="1") is not None
            assert cache.get(digest("int8"), **MINE) is not None
            cache.invalidate("mine", "2")
    for path, expected in json.loads((stored / "expected.json").read_text()).items():
        response = node.get(path)
        actual = sha256(response.body).hexdigest() if response.status == 200 else None
        assert actual == expected, (path, response.status)
        assert expected is None or response.headers["edgecache-source"] in ("memory", tier)
    if release != "3417c24":
        assert describe_entries(node.url) == json.loads((stored / "entries.json").read_text())


@pytest.mark.parametrize("release", WITH_WRITE_LOG)
def test_labels_and_cached_results_are_found(stored: Path, nodes: Nodes) -> None:
    node = start(nodes, data=stored / "data")
    with SyncClient(node.url) as cache:
        (match,) = cache.similar(digest("int8"), camera="door", since=1_699_999_999, until=1_700_000_001, **MINE)
    assert [(label.name, label.camera) for label in match.labels] == [("door/1.jpg", "door")]
    results = call_cached_functions(node.url, stored)
    for name, expected in json.loads((stored / "cached.json").read_text()).items():
        if name in results or not name.startswith("module"):  # A module's key includes the version of torch.
            assert results[name] == expected, name


@pytest.mark.parametrize("release", WITH_WRITE_LOG)
def test_recorded_writes_keep_their_order(stored: Path, nodes: Nodes) -> None:
    node = start(nodes, data=stored / "data", cloud=stored / "stale-cloud")
    with SyncClient(node.url) as cache:
        assert cache.get(digest("deleted"), **MINE) is None
        for name in ("overwritten", "deleted"):  # A deferred fill is dropped if its key has been written.
            cache.put(digest(name), features(20), fill=True, deferred=True, **MINE)
        assert cache.get(digest("deleted"), **MINE) is None
        assert np.allclose(cache.get(digest("overwritten"), **MINE).array, features(11), atol=0.05)
        for name in ("overwritten", "deleted"):
            cache.put(digest(name), features(21), exact=True, **MINE)
            assert np.array_equal(cache.get(digest(name), **MINE).array, features(21))

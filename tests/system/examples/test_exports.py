"""The examples that export entries, on real nodes with real photographs."""

import json
import os
import runpy
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from edgecache import SyncClient

from tests import forks

ROOT = Path(__file__).parents[3]
QUERY = "docs/photos/rocket.jpg"
LOOPBACK = "--no-mdns", "--peer-listen", "127.0.0.1:0"
ENCODER = """
import io, numpy
from edgecache.protocol.keys import EncoderIdentity
from PIL import Image

class Thumbnails:
    identity, shape = EncoderIdentity("thumbnails", "1", b"t" * 32), (2, 24)

    def encode_batch(self, files):
        images = [Image.open(io.BytesIO(file)).convert("RGB").resize((4, 4)) for file in files]
        return [numpy.asarray(image, "f4").reshape(self.shape) - 128 for image in images]
"""


@pytest.fixture(autouse=True)
def _fork_commands(tmp_path, monkeypatch):
    """Put an `edgecache` on the path that runs the installed script in a fork."""
    command = tmp_path / "bin" / "edgecache"
    command.parent.mkdir()
    installed = shlex.join([forks.EDGECACHE.python, str(Path(sys.executable).with_name("edgecache"))])
    command.write_text(f'#!/bin/sh\nexec {installed} "$@"\n')
    command.chmod(0o755)
    monkeypatch.setenv("PATH", str(command.parent), prepend=os.pathsep)


def run(node, *command, status=0):
    environment = os.environ | {"EDGECACHE_URL": node.url}
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == status, result.stderr
    return result.stderr if status else result.stdout


def start_site(nodes, name, *flags):
    first = nodes.start(*LOOPBACK, "--cluster", name, *flags)
    second = nodes.start(*LOOPBACK, "--cluster", name, "--no-encoder", "--seed", first.peer)
    first.until_members(2)
    second.until_members(2)
    return first, second


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "encoder", ["module:thumbnails:Thumbnails", pytest.param("dinov2-small", marks=pytest.mark.soak)]
)
def test_a_new_site_and_qdrant_find_the_same_neighbors(nodes, tmp_path, monkeypatch, encoder):
    (tmp_path / "thumbnails.py").write_text(ENCODER)
    monkeypatch.chdir(tmp_path)  # where the worker finds the encoder
    old, other = start_site(nodes, "old", "--encoder", encoder)
    new, peer = start_site(nodes, "new", "--no-encoder")  # It could not encode anything.
    run(old, "edgecache", "put", "--label", "docs/photos")
    expected = run(old, "edgecache", "similar", QUERY, "-k", "5")
    assert len(expected.splitlines()) == 5

    warm = "sh", "examples/warm_site.sh", tmp_path / "backup", new.url
    assert run(other, *warm).endswith("imported 6 of 6 entries\n")
    assert run(old, *warm).endswith("imported 0 of 6 entries; 6 already cached\n")
    assert run(peer, "edgecache", "similar", QUERY, "-k", "5") == expected
    assert run(peer, "edgecache", "ls") == run(old, "edgecache", "ls")

    run(peer, "edgecache", "export", tmp_path / "vectors.parquet")
    found = run(peer, sys.executable, "examples/vector_database.py", tmp_path / "vectors.parquet", QUERY, "-k", "5")
    assert [line.split() for line in found.splitlines()] == [line.split()[:3] for line in expected.splitlines()]

    if encoder == "dinov2-small":  # This waits for a timeout.
        other.process.send_signal(signal.SIGSTOP)
        assert "members cannot be reached: n2" in run(old, *warm, status=1)
        assert len(run(old, "sh", "-c", "edgecache ls -q || true").split()) == 6


def write_backup(directory, day, entries, absent, members=None):
    """Write the summary of a backup. Without `members`, it is one by the script of 0.11.0."""
    (backup := directory / f"2020-01-{day:02}T030000Z").mkdir(parents=True)
    summary = {"entries": entries, "unanswered": absent.split()}
    if members is not None:
        summary["members"] = members
    (backup / "nightly.json").write_text(json.dumps(summary))
    return backup


def member(node_id, boot="1", used_bytes=100, capacity_bytes=100):
    return {"id": node_id, "boot": boot, "used_bytes": used_bytes, "capacity_bytes": capacity_bytes}


SERVER, CAMERA = member("server"), member("camera")
COMPLETE = 100, "", [SERVER, CAMERA]


@pytest.mark.parametrize(
    ("nights", "kept"),
    [
        pytest.param([(100, ""), (97, "")] * 3, [5, 6], id="0.11.0: complete"),
        pytest.param([(100, "")] * 2 + [(100, "camera")] * 4, [2, 5, 6], id="0.11.0: camera sleeps"),
        pytest.param([(100, "camera")] * 2 + [(100, "camera server")] * 4, [2, 5, 6], id="0.11.0: server dies too"),
        pytest.param([(100, "")] * 2 + [(10, "")] * 4, [2, 5, 6], id="0.11.0: server is wiped"),
        pytest.param([(100, "")] * 2 + [COMPLETE] * 4, [5, 6], id="upgrade"),
        pytest.param([COMPLETE] + [(90, "camera", [SERVER])] * 4 + [COMPLETE], [5, 6], id="camera wakes"),
        pytest.param([COMPLETE] * 2 + [(100, "camera", [SERVER, CAMERA])] * 4, [2, 5, 6], id="camera's disk fails"),
        pytest.param([COMPLETE] * 2 + [(100, "", [SERVER])] * 4, [2, 5, 6], id="camera vanishes"),
        pytest.param([COMPLETE] * 2 + [(200, "", [SERVER, member("new")])] * 4, [2, 5, 6], id="camera is reflashed"),
        pytest.param([COMPLETE] * 2 + [(95, "", [SERVER, member("camera", "2", 5)])] * 4, [2, 5, 6], id="emptied"),
        pytest.param([COMPLETE] * 2 + [(10, "", [SERVER, CAMERA])] * 4, [5, 6], id="larger entries evict many"),
        pytest.param([COMPLETE] * 2 + [(55, "", [SERVER, member("camera", "2", 9, 10)])] * 4, [5, 6], id="less disk"),
        pytest.param([(100, "", [SERVER])] * 2 + [COMPLETE] * 4, [5, 6], id="camera joins"),
    ],
)
def test_nightly_job_keeps_the_last_good_backups(tmp_path, nights, kept):
    prune = runpy.run_path(ROOT / "examples/nightly_backup.py")["prune"]
    (unfinished := tmp_path / "2019-01-01T030000Z").mkdir()
    for day, night in enumerate(nights, 1):
        prune(write_backup(tmp_path, day, *night), keep=2)
    assert sorted(int(path.name[8:10]) for path in tmp_path.glob("2020-*")) == kept
    assert unfinished.exists()


def test_nightly_job_succeeds_while_a_member_does_not_respond(nodes, tmp_path):
    server, camera = start_site(nodes, "site", "--no-encoder")
    complete, partial = (write_backup(tmp_path / "backups", day, 1, absent) for day, absent in [(1, ""), (2, "n2")])
    job = sys.executable, "examples/nightly_backup.py", tmp_path / "backups", "--keep", "1"
    assert "nothing was exported" in run(server, *job, status=1)
    assert partial.exists()
    with SyncClient(server.url) as cache:
        cache.put(bytes(32), [1.0, 2.0], encoder="mine")
    camera.kill()
    backup = run(server, *job).split()[-1]
    assert (complete.exists(), partial.exists()) == (True, False)
    assert "1 already cached" in run(server, "edgecache", "import", backup)
    assert "n1" in [each["name"] for each in json.loads(Path(backup, "nightly.json").read_text())["members"]]

"""Real nodes are upgraded one by one: to a new encoder under load, and to this release with full disks."""

from __future__ import annotations

import errno
import http.client
import random
import shutil
import socket
import threading
import time
from collections import Counter
from contextlib import closing
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from edgecache import SyncClient
from edgecache.node.ring.recent_rings import REBALANCE_DELAY_S
from edgecache.protocol import conversion

from tests.system import versioned
from tests.system.nodes import Nodes, Response, RunningNode, edgecache, photo, until
from tests.system.releases import PREVIOUS, extract_release

PHOTOS = [photo(number) for number in range(12)]
CLIENT_THREADS = 2
MINE = {"encoder": "mine", "version": "1"}
SERVER_AND_THREE = {"server": "112MiB", "left": "16MiB", "middle": "16MiB", "right": "16MiB"}
ROOT = Path(__file__).parents[2]  # where the workers find the encoder


class Unread(ConnectionError):
    """The node closed the connection without reading the request."""


def send(node: RunningNode, method: str, path: str, body: bytes | None = None) -> Response:
    """Send a request on a new connection. Raises `Unread` if the node's kernel resets that connection.

    A node that stops closes its idle connections and those in its accept queue, and a request may be on its way to one.
    The kernel answers such a request with a reset. A request that the node has read and then drops causes none.
    """
    with closing(http.client.HTTPConnection(node.url.removeprefix("http://"), timeout=30)) as connection:
        try:
            connection.connect()
        except ConnectionResetError as error:
            raise Unread from error
        with connection.sock.dup() as sock:  # http.client closes its own socket after an error.
            try:
                connection.request(method, path, body)
                response = connection.getresponse()
            except http.client.RemoteDisconnected as error:
                if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in (errno.EPIPE, errno.ECONNRESET):
                    raise Unread from error  # The reset followed the end of the stream.
                raise
            except (BrokenPipeError, ConnectionResetError) as error:
                raise Unread from error
            headers = {name.lower(): value for name, value in response.getheaders()}
            return Response(response.status, headers, response.read())


class Load:
    """Clients that query random nodes, retry elsewhere if a node is being replaced, and record invalid responses."""

    def __init__(self, nodes: list[RunningNode], versions: list[str]) -> None:
        self.nodes, self.versions = nodes, versions
        self.stopped_nodes: list[RunningNode] = []
        self.sent = 0
        self.errors: list[str] = []
        self.responses: Counter[str] = Counter()
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._send_requests, args=(random.Random(seed),)) for seed in range(CLIENT_THREADS)
        ]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def wait_for_requests(self, count: int) -> None:
        """Wait for `count` more requests, so that each mix of versions is under load however fast nodes start."""
        target = self.sent + count
        until(lambda: self.sent >= target, f"{count} more requests")

    def _send_requests(self, rng: random.Random) -> None:
        while not self._stopped.wait(0.04):
            index, image, by_hash = rng.randrange(len(self.nodes)), rng.choice(PHOTOS), rng.random() < 0.3
            self.sent += 1
            node, version = self.nodes[index], self.versions[index]
            try:
                if by_hash:
                    response = send(node, "GET", f"/v1/features/{sha256(image).hexdigest()}")
                else:
                    response = send(node, "POST", "/v1/features", image)
            except ConnectionRefusedError:
                self.responses["refused"] += 1  # The node is being upgraded.
                continue
            except OSError as error:
                if isinstance(error, Unread) and node in self.stopped_nodes:
                    self.responses["refused"] += 1
                else:
                    self.errors.append(f"n{index + 1} dropped the connection: {error!r}")
                continue
            if b"the node is stopping" in response.body and node in self.stopped_nodes:
                self.responses["refused"] += 1
                continue
            if response.status == 404 and by_hash:
                self.responses["not here"] += 1
                continue
            if response.status != 200:
                self.errors.append(f"n{index + 1} returned {response.status}: {response.body[:300]!r}")
                continue
            encoder = response.headers["edgecache-encoder"]
            self.responses[encoder] += 1
            # A node's version is known except while it is being upgraded.
            if version and encoder != f"{versioned.NAME}@{version}":
                self.errors.append(f"n{index + 1} responded for {encoder} and runs {version}")
            expected = versioned.features(image, encoder.rpartition("@")[2])
            if np.abs(response.array() - expected).max() > 2:  # INT8: a step of 256/127
                self.errors.append(f"n{index + 1} returned features that do not match {encoder}")


@pytest.fixture(autouse=True)
def _run_in_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(ROOT)


def start(nodes: Nodes, index: int, version: str, *flags: str) -> RunningNode:
    return nodes.start(
        "--name", f"n{index + 1}", "--data-dir", str(nodes.directory / f"n{index + 1}"), "--encoder",
        versioned.SPEC, *flags, environment={versioned.VARIABLE: version},
    )  # fmt: skip


@pytest.mark.timeout(400)  # Ten nodes start one after another.
def test_rolling_upgrade_has_no_stale_response_or_failed_request(nodes: Nodes) -> None:
    running = [start(nodes, index, "1") for index in range(5)]
    for node in running:
        node.until_members(5)
    with Load(list(running), ["1"] * 5) as load:
        until(lambda: load.responses[f"{versioned.NAME}@1"] > 20, "responses for version 1")
        for index in range(5):
            load.versions[index] = ""
            load.stopped_nodes.append(load.nodes[index])
            assert load.nodes[index].terminate() == 0
            node = start(nodes, index, "2", "--listen", load.nodes[index].url.removeprefix("http://"))
            node.until_members(5)
            load.nodes[index], load.versions[index] = node, "2"
            load.wait_for_requests(30)
        until(lambda: load.responses[f"{versioned.NAME}@2"] > 20, "responses for version 2")
        result = edgecache("invalidate", "--encoder", versioned.NAME, "--version", "2", url=load.nodes[0].url)
        assert result.returncode == 0, result.stderr
        time.sleep(0.5)
    assert load.errors == []
    assert load.responses[f"{versioned.NAME}@1"] > 20
    assert load.responses[f"{versioned.NAME}@2"] > 20
    path = f"/v1/features/{sha256(PHOTOS[0]).hexdigest()}?version=1"
    until(lambda: all(node.get(path).status == 409 for node in load.nodes), "version 1 is invalidated everywhere")


def test_conversion_serves_old_features_after_an_upgrade(nodes: Nodes, tmp_path: Path) -> None:
    old, new = versioned.identity("1"), versioned.identity("2")
    dim = versioned.Encoder.shape[1]
    weight, bias = np.zeros((dim, dim), np.float32), np.arange(1, dim + 1, dtype=np.float32)
    path = tmp_path / "map.safetensors"
    conversion.save(conversion.Conversion(old, new, weight, bias, 0.9, 0.95, 20), path)
    first = start(nodes, 0, "1", "--disk", "32MiB")
    original = first.request("POST", "/v1/features?durable=true", PHOTOS[0])
    assert original.status == 200, original.body
    assert first.terminate() == 0
    second = start(nodes, 0, "2", "--disk", "32MiB", "--convert", str(path))
    by_hash = f"/v1/features/{sha256(PHOTOS[0]).hexdigest()}"
    until(lambda: second.get(by_hash).status == 200, "converted features are served")
    response = second.get(by_hash)
    assert response.headers["edgecache-converted-from"] == str(old)
    assert np.allclose(response.array(), bias, atol=0.1)
    real = second.request("POST", "/v1/features?durable=true", PHOTOS[0])
    assert "edgecache-converted-from" not in real.headers
    assert np.abs(real.array() - versioned.features(PHOTOS[0], "2")).max() < 2
    assert "edgecache-converted-from" not in second.get(by_hash).headers


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("disks", "count", "has_room"),
    [
        pytest.param({"server": "48MiB", "left": "24MiB", "right": "24MiB"}, 6000, False, id="similar devices"),
        pytest.param(SERVER_AND_THREE, 7000, False, id="full server"),
        pytest.param(SERVER_AND_THREE, 4000, True, id="server with room"),
    ],
)
def test_rolling_upgrade_of_full_devices_keeps_what_a_rolling_restart_keeps(nodes, tmp_path, disks, count, has_room):
    older, running = extract_release(PREVIOUS, tmp_path), {}
    rows = np.random.default_rng(0).standard_normal((count, 32, 768), np.float32)

    def restart(folder, name, environment):
        if name in running:
            assert running.pop(name).terminate() == 0
        flags = ["--no-encoder", "--no-mdns", "--memory", "16MiB", "--disk", disks[name]]
        flags += ["--data-dir", str(nodes.directory / folder / name)]
        flags += [f"--seed={node.peer}" for node in running.values()]
        program = "from edgecache.node.cli import node_main; raise SystemExit(node_main())"
        running[name] = nodes.start(*flags, environment=environment, program=program)
        for node in running.values():
            node.until_members(len(running))

    def is_balanced():
        reports = [node.get("/v1/cluster").json()["node"] for node in running.values()]
        return all(report["replicas"]["rebalancing"] == "idle" for report in reports)

    def read_disk_stats(name):
        return running[name].get("/v1/stats").json()["tiers"]["disk"]

    def stop_all():
        while running:
            assert running.popitem()[1].terminate() == 0

    def check_values(backup, numbers):
        """Read the entries on a node with room. In the full cluster, a read that restores a replica evicts another."""
        roomy = nodes.start("--no-encoder", "--no-mdns", "--memory", "256MiB")
        edgecache("import", backup, url=roomy.url).check_returncode()
        with SyncClient(roomy.url, **MINE) as cache:
            for number in numbers:
                assert np.allclose(cache.get(f"{number:064x}").array, rows[number], atol=0.1)
        assert roomy.terminate() == 0

    def roll(folder, environment):
        """Return the entries that remain once each device has restarted in `environment`."""
        shutil.copytree(nodes.directory / "full", nodes.directory / folder)
        for step in older, environment:
            for name in disks:
                restart(folder, name, step)
            time.sleep(REBALANCE_DELAY_S + 2)  # A node reports no pending pass for a member that has only restarted.
            until(is_balanced, "rebalancing to finish", 0.5)
        with SyncClient(running["left"].url, **MINE) as cache:
            kept = {int(entry.digest[-64:], 16) for entry in cache.entries()}
        if has_room and environment is not older:
            until(lambda: read_disk_stats("server")["items"] == len(kept), "the server to hold everything", 0.5)
        backup = str(nodes.directory / folder / "backup")
        edgecache("export", backup, url=running["left"].url).check_returncode()
        stop_all()
        check_values(backup, kept)
        return kept

    for name in disks:
        restart("full", name, older)
    with SyncClient(running["left"].url, **MINE) as cache:
        for first in range(0, count, 100):
            cache.put_many((f"{number:064x}", rows[number]) for number in range(first, first + 100))
    assert {name for name in disks if not read_disk_stats(name)["evictions"]} == ({"server"} if has_room else set())
    stop_all()
    restarted, upgraded = roll("restarted", older), roll("upgraded", None)
    print(f"Of {count}, a restart kept {len(restarted)}, an upgrade {len(upgraded)}, both {len(restarted & upgraded)}.")
    if has_room:
        assert len(restarted) == count
    else:
        assert count / 5 < len(restarted) < count
    assert len(restarted - upgraded) <= len(restarted) / 100  # The timing of rebalancing decides a few evictions.

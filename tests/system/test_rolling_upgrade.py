"""Five real nodes upgrade their encoder one by one under continuous load."""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from edgecache.protocol import conversion

from tests.system import versioned
from tests.system.nodes import Nodes, RunningNode, edgecache, photo, until

PHOTOS = [photo(number) for number in range(12)]
CLIENT_THREADS = 2
ROOT = Path(__file__).parents[2]  # where the workers find the encoder


class Load:
    """Clients that query random nodes, retry elsewhere if a connection is refused, and record invalid responses."""

    def __init__(self, nodes: list[RunningNode], versions: list[str]) -> None:
        self.nodes, self.versions = nodes, versions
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

    def _send_requests(self, rng: random.Random) -> None:
        while not self._stopped.wait(0.04):
            index, image, by_hash = rng.randrange(len(self.nodes)), rng.choice(PHOTOS), rng.random() < 0.3
            node, version = self.nodes[index], self.versions[index]
            try:
                if by_hash:
                    response = node.get(f"/v1/features/{sha256(image).hexdigest()}")
                else:
                    response = node.request("POST", "/v1/features", image)
            except ConnectionRefusedError:
                self.responses["refused"] += 1  # The node is being upgraded.
                continue
            except OSError as error:
                self.errors.append(f"n{index + 1} dropped the connection: {error!r}")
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


def start(nodes: Nodes, index: int, version: str, *flags: str) -> RunningNode:
    return nodes.start(
        "--name", f"n{index + 1}", "--data-dir", str(nodes.directory / f"n{index + 1}"), "--encoder",
        versioned.SPEC, *flags, environment={versioned.VARIABLE: version, "PYTHONPATH": str(ROOT)},
    )  # fmt: skip


@pytest.mark.timeout(400)  # ten starts of a process, one after another: 20 s, and minutes on a busy machine
def test_rolling_upgrade_has_no_stale_response_or_failed_request(nodes: Nodes) -> None:
    running = [start(nodes, index, "1") for index in range(5)]
    for node in running:
        node.until_members(5)
    with Load(list(running), ["1"] * 5) as load:
        time.sleep(0.5)
        for index in range(5):
            load.versions[index] = ""
            assert load.nodes[index].terminate() == 0
            node = start(nodes, index, "2", "--listen", load.nodes[index].url.removeprefix("http://"))
            node.until_members(5)
            load.nodes[index], load.versions[index] = node, "2"
        time.sleep(0.5)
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

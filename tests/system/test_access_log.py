"""Real nodes log each request once, with its encoder and size, whichever way it arrives."""

import csv
from hashlib import sha256

import edgecache
import numpy as np

from tests.system.nodes import MODELLED, photo


def stop_and_read(node, path):
    node_id = node.get("/v1/cluster").json()["node"]["id"]
    assert node.terminate() == 0
    with path.open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert {row["node_id"] for row in rows} == {node_id}
    assert all(bool(row["entry_bytes"]) == (row["encoder"] != "new@1") for row in rows)  # Nothing is stored for new@1.
    return [(row["digest"], row["encoder"]) for row in rows]


def test_every_transport_logs_the_encoder(nodes, tmp_path):
    logs = [tmp_path / "first.csv", tmp_path / "second.csv"]
    first = nodes.start("--no-mdns", *MODELLED, "--access-log", str(logs[0]))
    second = nodes.start("--no-mdns", "--no-encoder", "--seed", first.peer, "--access-log", str(logs[1]))
    second.until_members(2)
    images = [photo(1), photo(2)]
    digests = [sha256(image).hexdigest() for image in images]
    body = f'{{"digests": ["{digests[0]}", "{digests[1]}"]}}'.encode()

    def encode(image):
        return np.ones((2, 4), np.float32)

    for node in (first, second):
        with edgecache.SyncClient(node.url) as cache:
            for _ in range(3):  # A miss, a hit, and a hit that would use shared memory if there were no log.
                for image in images:
                    cache.encode(image)
            cache.get_many(digests)
        for digest in digests:
            assert node.get(f"/v1/features/{digest}").status == 200
        assert node.request("POST", "/v1/features:batchGet", body, Content_Type="application/json").status == 200
    with edgecache.SyncClient(first.url, encode=encode, encoder="single") as cache:
        for image in images * 2:
            cache.encode(image)
    assert (
        first.request("POST", "/v1/features:batchGet?encoder=new", body, Content_Type="application/json").status == 404
    )

    remote, local = stop_and_read(second, logs[1]), stop_and_read(first, logs[0])
    own = local[0][1]
    assert "@" in own
    assert "~" in own
    assert remote == [(digest, own) for digest in digests] * 6
    assert local == remote + [(digest, name) for name in ("single@1", "single@1", "new@1") for digest in digests]

"""A real node runs several encoders, one of them broken, for its own clients and for a node without an encoder."""

from __future__ import annotations

from pathlib import Path

from edgecache import SyncClient

from tests.system import versioned
from tests.system.nodes import MODELLED, Nodes, photo, until

ROOT = Path(__file__).parents[2]  # where the workers find the encoder


def test_clients_reach_each_encoder_directly_and_by_delegation(nodes: Nodes, monkeypatch) -> None:
    monkeypatch.chdir(ROOT)
    flags = "--encoder", "module:missing:make", "--encoder", versioned.SPEC, *MODELLED
    strong = nodes.start("--no-mdns", *flags, environment={versioned.VARIABLE: "1"})
    weak = nodes.start("--no-mdns", "--no-encoder", "--seed", strong.peer)
    until(lambda: len(weak.get("/v1/models").json()["data"]) == 2, "both encoders are announced")
    default = strong.get("/v1/cluster").json()["node"]["encoder"].partition("@")[0]
    for node, images in ((weak, [photo(0), photo(1), photo(2)]), (strong, [photo(3), photo(4), photo(5)])):
        with SyncClient(node.url) as cache:
            for name in (versioned.NAME, None):
                results = [cache.encode(images[0], encoder=name), *cache.encode_many(images[1:], encoder=name)]
                assert [(each.key.encoder.name, each.source) for each in results] == [(name or default, "encoder")] * 3
                hits = cache.get_many([each.key.digest for each in results], encoder=name)
                assert [hit.key.encoder.name for hit in hits.values()] == [name or default] * 3
    assert strong.get("/v1/stats").json()["delegated_in"] == 6
    until(lambda: strong.get("/readyz").json()["status"] == "degraded", "the broken encoder is reported")
    assert [issue["summary"] for issue in strong.get("/readyz").json()["issues"]] == [
        "The encoder module:missing:make has failed"
    ]

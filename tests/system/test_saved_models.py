"""A saved model holds no secrets and never leaves its namespace."""

from __future__ import annotations

import io
from multiprocessing.reduction import ForkingPickler

import edgecache
import torch

from tests.integrations.fake_client import settled
from tests.system.nodes import Nodes

TOKEN, NAMESPACE = "made-up-token-0123456789", "made-up-namespace-0123456789"


def save_and_load(model):
    file = io.BytesIO()
    torch.save(model, file)
    assert b"made-up" not in file.getvalue()
    return torch.load(io.BytesIO(file.getvalue()), weights_only=False)


def run(model):
    assert torch.equal(model(torch.ones(1, 4)), torch.ones(1, 4).tanh())
    settled()
    return edgecache.cache_info(model)


def test_copies_use_the_original_namespace_or_no_cache(nodes: Nodes, monkeypatch, tmp_path) -> None:
    node = nodes.start("--no-encoder", "--no-mdns")
    with edgecache.SyncClient(node.url, token=TOKEN, namespace=NAMESPACE) as client:
        model = edgecache.cached(torch.nn.Tanh().eval(), client=client)
        assert run(model).misses == 1
        assert run(ForkingPickler.loads(ForkingPickler.dumps(model))).hits == 1  # As sent to a worker process.

        orphan = save_and_load(save_and_load(model))
        assert "without its namespace secret" in str(run(orphan).bypasses)
        monkeypatch.setenv("EDGECACHE_NAMESPACE", str(tmp_path / "secret"))
        for secret, hits in (("made-up-but-different", 0), (NAMESPACE, 1)):
            (tmp_path / "secret").write_text(secret)
            info = run(save_and_load(orphan))
            assert (info.hits, info.misses) == (hits, 0)
        assert run(edgecache.cached(orphan, client=client)).hits == 1
    assert node.get("/v1/stats").json()["items"] == 1

"""The order of a model's background fills and other clients' writes."""

import numpy as np
import pytest
from edgecache import InvalidValue, SyncClient
from edgecache.client import write_behind
from edgecache.client.integrations.model_cache import ModelCache

from tests.client.shared_node import url as url

FIRST, REPLACED, DELETED = (bytes([number]) * 32 for number in range(3))


@pytest.mark.parametrize("tokens", [2, 5000], ids=["socket", "http"])
def test_late_fill_loses_to_other_writes_and_the_next_one_refills(url, tokens, monkeypatch) -> None:
    name, values = f"model-{tokens}", np.random.default_rng(0).standard_normal((tokens, 64), np.float32)
    with SyncClient(url) as client, SyncClient(url, encoder=name, version="1") as other:
        cache = ModelCache(client, exact=True)
        assert cache.probe_node()
        cache.put({FIRST: values}, name, "1", {})
        monkeypatch.setattr(write_behind, "LINGER_S", 3600)
        cache.put({REPLACED: values, DELETED: values}, name, "1", {})
        other.put(REPLACED, np.ones(64))
        other.forget(DELETED)
        client.stats()  # This flushes the queue.
        assert (other.has(FIRST), other.get(REPLACED).shape, other.has(DELETED)) == (True, (1, 64), False)
        assert not cache.get([DELETED], name, "1", 10)
        cache.put({DELETED: values}, name, "1", {})
        client.stats()
        assert other.has(DELETED)


def test_first_fill_after_a_clear_is_stored(url) -> None:
    with SyncClient(url, encoder="cleared", version="1") as client:
        client.put(DELETED, np.ones(64))
        client.put(DELETED, np.ones(64), encoder="spared")
        client.clear("cleared")
        assert (client.has(DELETED), client.has(DELETED, encoder="spared")) == (False, True)
        cache = ModelCache(client, exact=True)
        assert cache.probe_node()
        assert not cache.get([FIRST], "cleared", "1", 10)
        cache.put({FIRST: np.ones(64)}, "cleared", "1", {})
        assert client.has(FIRST)
        with pytest.raises(InvalidValue, match="deferred"):
            client.put("name:door", np.ones(64), fill=True, deferred=True)

"""The order of a model's background fills and other clients' writes."""

import threading

import numpy as np
import pytest
from edgecache import InvalidValue, SyncClient
from edgecache.client.integrations import model_cache
from edgecache.client.integrations.model_cache import ModelCache

from tests.client.integrations.shelf import settled
from tests.client.test_pipeline import url as url

FIRST, REPLACED, DELETED = (bytes([number]) * 32 for number in range(3))


@pytest.mark.parametrize("tokens", [2, 5000], ids=["socket", "http"])
def test_late_fill_loses_to_other_writes_and_the_next_one_refills(url, tokens, monkeypatch) -> None:
    name, values = f"model-{tokens}", np.random.default_rng(0).standard_normal((tokens, 64), np.float32)
    with SyncClient(url) as client, SyncClient(url, encoder=name, version="1") as other:
        cache, may_send, put = ModelCache(client, exact=True), threading.Event(), client.put
        assert cache.probe_node()
        cache.put({FIRST: values}, name, "1", {})
        settled()
        monkeypatch.setattr(client, "put", lambda *args, **options: may_send.wait(60) and put(*args, **options))
        cache.put({REPLACED: values, DELETED: values}, name, "1", {})
        other.put(REPLACED, np.ones(64))
        other.forget(DELETED)
        may_send.set()
        settled()
        assert (other.has(FIRST), other.get(REPLACED).shape, other.has(DELETED)) == (True, (1, 64), False)
        cache.put({DELETED: values}, name, "1", {})
        assert other.has(DELETED)


def test_first_fill_after_a_clear_is_stored(url, monkeypatch) -> None:
    monkeypatch.setattr(model_cache, "FIRST_PUT_WAIT_S", 60)
    with SyncClient(url, encoder="cleared", version="1") as client:
        client.put(DELETED, np.ones(64))
        client.clear("cleared")
        cache = ModelCache(client, exact=True)
        assert cache.probe_node()
        cache.put({FIRST: np.ones(64)}, "cleared", "1", {})
        assert client.has(FIRST)
        with pytest.raises(InvalidValue, match="deferred"):
            client.put("name:door", np.ones(64), fill=True, deferred=True)

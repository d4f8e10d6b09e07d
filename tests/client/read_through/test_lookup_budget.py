"""The model's time, which a call sends with its lookups and claims."""

from unittest.mock import MagicMock, Mock

import edgecache
import numpy as np
import pytest
from edgecache import SyncClient
from edgecache.client.calls.execution import ON_LOOP
from edgecache.client.read_through.lookup_budget import RECENT_CALLS, AdaptiveTimeout, LookupBudget
from edgecache.client.read_through.read_through import ReadThroughCache
from edgecache.client.read_through.single_flight import ClaimRequest
from edgecache.node.lookup.lookup import Lookup
from edgecache.protocol import messages
from edgecache.protocol.monitoring import compute_note

from tests.spies import watch

from ..shared_node import url as url


def test_model_time_comes_from_the_slower_recent_calls():
    timeout = AdaptiveTimeout()
    assert timeout.create_budget(1).model_ms == 0
    timeout.record(1, 30.0)  # This call loads the model.
    for number in range(RECENT_CALLS):
        timeout.record(1, 0.001 if number % 4 else 0.04)
    assert timeout.create_budget(10).model_ms == pytest.approx(400, rel=0.1)


def test_requests_of_one_call_share_the_wait_but_not_the_timeout():
    budget = LookupBudget(0.25, 0.1)
    budget.record_wait(0.03)
    assert budget.model_ms == pytest.approx(40, rel=0.1)
    budget.record_wait(5)
    assert (budget.model_ms, budget.timeout_s) == (1, 0.25)


@pytest.fixture
def _slow_model(monkeypatch):
    record = AdaptiveTimeout.record
    monkeypatch.setattr(AdaptiveTimeout, "record", lambda self, size, seconds: record(self, size, 100.0))


@pytest.mark.usefixtures("_slow_model")
async def test_model_time_reaches_the_node_over_http(bare_node, connect, monkeypatch):
    client = await connect(bare_node, encoder="mine", version="1")
    lookups = watch(monkeypatch, Lookup, "options")
    for image in b"first", b"second":
        await client.encode(image, encode=lambda _: np.ones(4))
    assert lookups.call_args.args[1].model_s == pytest.approx(100, rel=0.1)


@pytest.mark.usefixtures("_slow_model")
def test_cached_function_sends_its_time_with_the_lookup_and_the_claim(url, monkeypatch):
    with SyncClient(url) as client:
        embed = edgecache.cached(lambda text: np.ones(4), client=client, name="embed", version="1")
        embed("first")
        lookups = watch(monkeypatch, messages, "ClientLookup")
        claims = watch(monkeypatch, ClaimRequest, "__init__")
        embed("second")
    sent = [messages.ClientLookup(*lookups.call_args.args).model_ms, claims.call_args.kwargs["model_ms"]]
    assert sent == pytest.approx([100_000, 100_000], rel=0.2)


@pytest.mark.parametrize(("compute_s", "model_s", "found"), [(100, None, 3), (0, None, 1), (100, 20, 1)])
async def test_untimed_fetch_continues_while_entries_arrive_faster_than_they_were_computed(compute_s, model_s, found):
    async def deliver_one(executor, request):
        digest, *others = pending[len(requests) :]
        requests.append(request)
        request.hits[digest] = Mock(note=compute_note(compute_s))
        if others:
            request.hits.unanswered = frozenset(others)

    pending, requests = [bytes([number]) * 32 for number in range(3)], []
    cache = ReadThroughCache(Mock(run_with=deliver_one), MagicMock())
    hits = await cache.find([*pending, bytes([9]) * 32], Mock(), LookupBudget(10, model_s), ON_LOOP)
    assert list(hits) == pending[:found]
    assert len(requests) == found

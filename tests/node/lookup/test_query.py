"""The key and the timeout that a query selects."""

import asyncio

import pytest
from edgecache.node.lookup.query import FeatureQuery, RequestTimeout, deadline
from edgecache.protocol.keys import FeatureKey, QueryKey, SearchableKey
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.fakes import OWN

from .helpers import KEY


@in_virtual_time
async def test_only_the_requests_own_timeout_is_reported_as_such():
    with pytest.raises(RequestTimeout, match="after 1000 ms"):
        async with deadline(FeatureQuery(timeout_s=1)):
            await asyncio.sleep(2)
    with pytest.raises(TimeoutError, match="a peer's"):
        async with deadline(FeatureQuery(timeout_s=1)):
            raise TimeoutError("a peer's")


def test_named_entry_is_not_searchable_and_only_a_chosen_timeout_counts():
    queries = FeatureQuery(), FeatureQuery(is_query=True), FeatureQuery(is_named=True)
    assert [type(query.key(KEY.digest, OWN)) for query in queries] == [SearchableKey, QueryKey, FeatureKey]
    assert (FeatureQuery().has_timeout, FeatureQuery(timeout_s=1).has_timeout) == (False, True)

"""Which evidence shows that an encoder is still in use."""

from unittest.mock import AsyncMock

import pytest
from edgecache.node.encoders.survey import EncoderSurvey, EncoderUsage
from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory.memory_store import MemoryStore

from tests.factories import new_store
from tests.fakes import FakeTier
from tests.node.validity.versions.helpers import OWN, knowing


@pytest.mark.parametrize("evidence", [None, "here", "unread disk", "running", "stored", "silent member", "cloud"])
async def test_encoder_counts_as_used_unless_every_member_and_the_cloud_deny_it(evidence):
    store = new_store(MemoryStore(1 << 20, LRU()), disk=FakeTier())
    if evidence == "unread disk":
        store.disk_gate.start_opening()
    store.cloud.may_have_encoder = AsyncMock(return_value=evidence == "cloud")
    survey = EncoderSurvey(knowing(OWN, own=OWN if evidence == "here" else None), store, None)
    running, stored = (frozenset([OWN.digest] if evidence == kind else []) for kind in ("running", "stored"))
    usage = EncoderUsage(running, stored, frozenset(), is_complete=evidence != "silent member")
    survey.query = AsyncMock(return_value=usage)
    assert await survey.is_used(OWN) == (evidence is not None)

"""Which worker gets an image, and who takes over when that worker refuses, fails, falls silent or is late."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest
from edgecache.common.stats import Stats
from edgecache.node.lookup.delegation import Delegator, LocalWorker
from edgecache.node.lookup.encoder_queue import Ticket
from edgecache.node.lookup.results import FoundFeatures, LookupOptions, Request
from edgecache.node.peers.cost_model import CostModel
from edgecache.node.peers.offer_table import NO_OFFER, DelegationPolicy, Offer
from edgecache.node.peers.peers import DelegatedResult
from edgecache.protocol.errors import EdgeCacheError, EncoderBusy, UndecodableImage
from edgecache.protocol.features import Source
from edgecache.simulations.consistency.numbered import numbered_key, numbered_payload
from edgecache.simulations.machines.virtual_time import in_virtual_time

PAYLOAD = numbered_payload(numbered_key(0), 0)
FAST, MEDIUM, SLOW = (Offer(0.0, encode_s, 1000) for encode_s in (1.0, 2.0, 30.0))
UNTIMED = replace(FAST, encode_s=None)
HANG, CACHED, BUSY, INVALID = "hang", "cached", EncoderBusy("busy", retry_after_s=3), UndecodableImage("invalid")


class Workers:
    """Members with fixed `offers`. Each responds after a second, with its next of `replies` or else with features."""

    def __init__(self, offers, replies=(), *, local=None, silent="", policy=DelegationPolicy.ALWAYS, is_secured=False):
        self.events, self.stats, self._now = [], Stats(), asyncio.get_running_loop().time
        self._offers, self._silent, self._started = offers, silent, self._now()
        self._replies = {node: list(each) for node, each in dict(replies).items()}
        peers = Mock(peer_ids=lambda: list(offers), request_offer=self._offer, encode=self._encode)
        peers.name = str
        selector = Mock(me="me", costs=CostModel(), peers=peers, is_available=lambda node: node != "down")
        self._delegator = Delegator(
            selector,
            policy=policy,
            is_secured=is_secured,
            accepts=lambda *_, **__: True,
            now=self._now,
            stats=self.stats,
        )
        state = Mock(queue=Mock(make_offer=lambda *_: local, stalled_s=0.0))
        self._local = local and LocalWorker(state, self._encode_locally, offers_until=self._started + 0.1)

    def _note(self, event):
        self.events.append(f"{event} {int(self._now() - self._started + 0.001)}")

    async def _offer(self, node, *_):
        is_silent = self._offers[node] is None or (node in self._silent and self.events)
        return await asyncio.sleep(2 if is_silent else 0.001, None if is_silent else self._offers[node])

    async def _encode(self, node, request, image, on_uploaded):
        self._note(node)
        reply = self._replies[node].pop(0) if self._replies.get(node) else "new"
        await asyncio.sleep(100 if reply is HANG else 1)
        return DelegatedResult(PAYLOAD, node, reply is not CACHED) if isinstance(reply, str) else reply

    async def _encode_locally(self, state, ticket):
        self._note("me")
        return await asyncio.sleep(1, FoundFeatures(PAYLOAD, Source.ENCODER, "me"))

    async def run(self, is_bulk=False):
        """Return the attempts and the outcome, each with its time in whole seconds."""
        request = Request(PAYLOAD.key, LookupOptions(None, ticket=Ticket(is_bulk)))
        try:
            found = await self._delegator.encode(request, b"image", local=self._local)
            self._note(f"{found.source} of {found.node}")
            assert found.was_delegated == self.stats.delegated_out == (found.node != "me")
        except EdgeCacheError as error:
            self._note(error)
        await asyncio.sleep(200)
        assert self.stats.delegated_out <= 1, "the other attempts are canceled"
        return ", ".join(self.events)


BOTH = {"a": FAST, "b": MEDIUM}
CASES = {
    "fastest": ({"offers": {"down": FAST, "b": SLOW, "a": MEDIUM}}, "a 0, encoder of a 1"),
    "cached": ({"offers": BOTH, "replies": {"a": [CACHED]}}, "a 0, peer of a 1"),
    "too large": ({"offers": BOTH | {"a": replace(FAST, free_bytes=4)}}, "b 0, encoder of b 1"),
    "just fits": ({"offers": BOTH | {"a": replace(FAST, free_bytes=5)}}, "a 0, encoder of a 1"),
    "declines only bulk work": ({"offers": {"a": replace(FAST, accepts_bulk=False)}}, "a 0, encoder of a 1"),
    "no encoder": ({"offers": {"a": NO_OFFER}}, "no reachable member runs the encoder 0"),
    "full": ({"offers": {"a": replace(FAST, free_bytes=0)}}, "all members that run the encoder are at capacity 20"),
    "refusal": ({"offers": BOTH, "replies": {"a": [BUSY]}}, "a 0, b 1, encoder of b 2"),
    "only member refuses": ({"offers": {"a": FAST}, "replies": {"a": [BUSY]}}, "a 0, a 4, encoder of a 5"),
    "only member fails": ({"offers": {"a": FAST}, "replies": {"a": [None]}}, "a 0, a 3, encoder of a 4"),
    "long refusal": (
        {"offers": {"a": FAST}, "replies": {"a": [EncoderBusy("busy", retry_after_s=60)]}},
        "a 0, a reported: busy 1",
    ),
    "invalid image": ({"offers": BOTH, "replies": {"a": [INVALID]}}, "a 0, invalid 1"),
    "decodable here": ({"offers": BOTH, "replies": {"a": [INVALID]}, "local": SLOW}, "a 0, me 1, encoder of me 2"),
    "late": ({"offers": BOTH, "replies": {"a": [HANG]}}, "a 0, b 2, encoder of b 3"),
    "slow but responsive": (
        {"offers": {"a": SLOW, "b": replace(SLOW, wait_s=30)}, "replies": {"a": [HANG]}},
        "a 0, b 60, encoder of b 61",
    ),
    "silent": (
        {"offers": {"a": SLOW, "b": replace(SLOW, wait_s=30)}, "replies": {"a": [HANG]}, "silent": "a"},
        "a 0, b 3, encoder of b 4",
    ),
    "both loading": (
        {"offers": {"a": UNTIMED, "b": replace(UNTIMED, wait_s=30)}, "replies": {"a": [HANG]}},
        "a 0, encoder of a 100",
    ),
    "taken back": (
        {"offers": {"a": FAST}, "replies": {"a": [HANG]}, "local": replace(FAST, encode_s=3)},
        "a 0, me 1, encoder of me 2",
    ),
    "not twice as fast": ({"offers": {"a": FAST}, "local": MEDIUM}, "me 0, encoder of me 1"),
    "unsecured": ({"offers": BOTH, "local": SLOW, "policy": DelegationPolicy.AUTO}, "me 0, encoder of me 1"),
    "secured": (
        {"offers": BOTH, "local": SLOW, "policy": DelegationPolicy.AUTO, "is_secured": True},
        "a 0, encoder of a 1",
    ),
    "never": ({"offers": BOTH, "policy": DelegationPolicy.NEVER}, "--delegate never keeps images on this node 0"),
}
BULK_CASES = {
    "declined": ({"offers": BOTH | {"a": replace(FAST, accepts_bulk=False)}}, "b 0, encoder of b 1"),
    "declined by all": (
        {"offers": {"a": replace(FAST, accepts_bulk=False)}},
        "a runs the encoder, but with --accept-bulk never 0",
    ),
    "late bulk image": ({"offers": BOTH, "replies": {"a": [HANG]}}, "a 0, b 6, encoder of b 7"),
}


@pytest.mark.parametrize("name", [*CASES, *BULK_CASES])
@in_virtual_time
async def test_image_goes_to_the_best_worker_and_then_to_the_next(name):
    options, events = (CASES | BULK_CASES)[name]
    assert await Workers(**options).run(is_bulk=name in BULK_CASES) == events


@pytest.mark.parametrize(("wait_s", "started_s"), [(0, 0.1), (60, 0.5)])
@in_virtual_time
async def test_free_local_encoder_waits_less_for_offers_than_a_busy_one(wait_s, started_s):
    workers = Workers({"a": None}, local=replace(SLOW, wait_s=wait_s))
    running = asyncio.ensure_future(workers.run())
    await asyncio.sleep(started_s - 0.01)
    assert workers.events == []
    await asyncio.sleep(0.02)
    assert workers.events == ["me 0"]
    await running

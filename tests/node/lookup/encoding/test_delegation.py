"""Which worker gets an image, and who takes over when that worker refuses, fails, stalls or is late."""

import asyncio
import gc
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from edgecache.common.stats import Stats
from edgecache.common.transfer_progress import follow_progress
from edgecache.node.lookup.encoding import delegation
from edgecache.node.lookup.encoding.delegation import (
    ACCEPT_TIMEOUT_S,
    BUSY_PAUSE_S,
    FAILED_PAUSE_S,
    JOINER_POLL_S,
    LATE_PAUSE_S,
    Delegator,
    LocalWorker,
)
from edgecache.node.lookup.results import FoundFeatures, LookupOptions, Request
from edgecache.node.lookup.tickets import Ticket
from edgecache.node.peers.cost_model import CostModel
from edgecache.node.peers.peers import NO_OFFER, STALL_MIN_S, DelegatedResult, Offer
from edgecache.node.peers.work_sharing import worker_choice
from edgecache.node.peers.work_sharing.offer_poller import (
    OFFER_GRACE_S,
    OFFER_WAIT_MAX_S,
    POLL_INTERVAL_S,
    SILENCE_MAX_S,
)
from edgecache.node.peers.work_sharing.offer_table import DelegationPolicy, Load
from edgecache.node.peers.work_sharing.worker_choice import LATE_BULK_S, LATE_S, LATE_UNTIMED_S
from edgecache.protocol.errors import EdgeCacheError, EncoderBusy, EncoderUnavailable, StaysHere, UndecodableImage
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.messages import CAPABILITIES
from edgecache.simulations.checkers.consistency.numbered import numbered_key, numbered_payload
from edgecache.simulations.checkers.promises.site import StallingEncoder
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.virtual_time import in_virtual_time

from benchmarks.cluster.shared_jobs_simulated import put_folder
from tests.spies import watch

KEY = FeatureKey(bytes(32), EncoderIdentity.declared("tiny", "1"))
HANGS_S = 1000.0
# An image that was expected in 1 s is late after twice that. The other offers have expired by then, which adds a pause.
HEDGED_S = 2.0 + LATE_S + BUSY_PAUSE_S
PAYLOAD = numbered_payload(numbered_key(0), 0)
FAST, MEDIUM, SLOW = (Offer(0.0, encode_s, 1000) for encode_s in (1.0, 2.0, 30.0))
UNTIMED = replace(FAST, encode_s=None)
HANG, CACHED, BUSY, INVALID = "hang", "cached", EncoderBusy("busy", retry_after_s=3), UndecodableImage("invalid")
BOTH = {"a": FAST, "b": MEDIUM}


async def encode(cluster, image, device=0):
    """Return the device that encoded `image`, and the seconds that it took."""
    began = asyncio.get_running_loop().time()
    found = await cluster.nodes[device].lookup.find_and_count(cluster.key(image), image)
    return found.node, asyncio.get_running_loop().time() - began


@asynccontextmanager
async def stalled_pair(*, warm_images=5, **options):
    """Start two equal devices, and stall the encoder of the first."""
    async with Cluster(2, encoder=lambda index: StallingEncoder(0.2), **{"is_secured": True, **options}) as cluster:
        for number in range(2 * warm_images):
            await encode(cluster, b"warm %d" % number, number % 2)
        cluster.encoders[0].is_running.clear()
        yield cluster


@pytest.mark.parametrize(("warm_images", "limit_s"), [(5, 1.5), (0, STALL_MIN_S + 2)])
@in_virtual_time
async def test_single_images_go_to_an_idle_member(warm_images, limit_s):
    async with stalled_pair(warm_images=warm_images) as cluster:
        node, took_s = await encode(cluster, b"first")
        assert node == "n1"
        assert took_s < limit_s
        assert await encode(cluster, b"second") == ("n1", pytest.approx(0.2, abs=0.1))


@pytest.mark.slow
@in_virtual_time
async def test_job_finishes_on_the_other_device_and_health_names_the_stall_until_it_ends():
    async with stalled_pair() as cluster:
        assert await put_folder(cluster, 0, 60) < 60 * 0.2 + 6
        await asyncio.sleep(30)
        assert [issue["summary"] for issue in cluster.nodes[0].status.cluster()["node"]["issues"]] == [
            "The encoder has stalled"
        ]
        cluster.encoders[0].is_running.set()
        await asyncio.sleep(2)
        assert cluster.nodes[0].status.cluster()["node"]["issues"] == []
        assert (await encode(cluster, b"afterward"))[0] == "n0"


@in_virtual_time
async def test_without_a_key_an_image_leaves_only_once_the_node_cannot_encode():
    async with stalled_pair(is_secured=False) as cluster:
        node, took_s = await encode(cluster, b"first")
        assert node == "n1"
        assert STALL_MIN_S < took_s < STALL_MIN_S + 2
        assert await encode(cluster, b"second") == ("n1", pytest.approx(0.2, abs=0.1))


@pytest.mark.parametrize("options", [{"delegate": DelegationPolicy.NEVER}, {"is_secured": False, "warm_images": 0}])
@in_virtual_time
async def test_image_stays_if_the_policy_forbids_sending_it(options):
    async with stalled_pair(**options) as cluster:
        asyncio.get_running_loop().call_later(60, cluster.encoders[0].is_running.set)
        assert await encode(cluster, b"private") == ("n0", pytest.approx(60, abs=1))


class Worker:
    """Offers `offered_s` per image, takes `actual_s`, and responds with `outcomes` before it returns features."""

    def __init__(self, offered_s, actual_s=None, *, outcomes=(), offer_delay_s=0.0, upload_s=0.0, **offer):
        self.offer = Offer(**{"wait_s": 0.0, "encode_s": offered_s, "free_bytes": 10**6} | offer)
        self.actual_s = offered_s if actual_s is None else actual_s
        self.outcomes, self.offer_delay_s, self.upload_s = list(outcomes), offer_delay_s, upload_s
        self.is_available = True
        self.receives_until = -1.0

    stalled_s = 0.0

    def make_offer(self, sender, free_bytes):
        return self.offer


class Fleet:
    """Stands in for the peer selector, the peer client and the local encoder, which is the worker called `me`."""

    me = "me"

    def __init__(self, policy=DelegationPolicy.ALWAYS, **workers):
        self.workers, self.peers, self.costs, self.stats = workers, self, CostModel(), Stats()
        self.asked, self.sent, self.running = [], [], 0
        self._clock = asyncio.get_running_loop().time
        self._began = self._clock()
        self.delegator = Delegator(
            self,
            policy=policy,
            is_secured=False,
            accepts=lambda payload, min_fidelity: payload != "invalid",
            now=self._clock,
            record_refusal=Mock(),
            stats=self.stats,
        )

    @property
    def elapsed_s(self):
        return self._clock() - self._began

    def peer_ids(self):
        return [node for node in self.workers if node != self.me]

    def is_unreachable(self, node):
        return False

    def capabilities(self, node):
        return CAPABILITIES

    def is_available(self, node):
        return self.workers[node].is_available

    def name(self, node):
        return node

    async def request_offer(self, node, encoder, timeout_s):
        self.asked.append(node)
        delay_s = self.workers[node].offer_delay_s
        await asyncio.sleep(min(delay_s, timeout_s))
        return self.workers[node].offer if delay_s < timeout_s else None

    async def encode(self, node, request, image, on_uploaded):
        assert (node == self.me) == (request is None)
        worker = self.workers[node]
        self.sent.append((node, self.elapsed_s))
        self.running += 1
        try:
            with follow_progress(lambda: min(self._clock(), self._began + worker.receives_until)):
                await asyncio.sleep(worker.upload_s)
            on_uploaded()
            await asyncio.sleep(worker.actual_s)
        finally:
            self.running -= 1
        return worker.outcomes.pop(0) if worker.outcomes else DelegatedResult("features", node, True)

    async def encode_here(self, state, ticket):
        await self.encode(self.me, None, b"", lambda: None)
        return FoundFeatures("features", Source.ENCODER, self.me)

    async def request(self, *, is_bulk=False, nbytes=10, patience_s=0.01):
        local = None
        if self.me in self.workers:
            state = SimpleNamespace(queue=self.workers[self.me])
            local = LocalWorker(state, self.encode_here, self._clock() + patience_s)
        request = Request(KEY, LookupOptions(None, ticket=Ticket(is_bulk)))
        return await self.delegator.encode(request, bytes(nbytes), local=local)

    async def run_job(self, count, **options):
        return await asyncio.gather(*(self.request(is_bulk=True, **options) for _ in range(count)))


def at(**times_s):
    return [(node, pytest.approx(time_s, abs=0.012)) for node, time_s in times_s.items()]


# Offers


@pytest.mark.parametrize(
    ("workers", "expected"),
    [
        ({"a": Worker(1.0, offer_delay_s=0.02), "b": Worker(2.0)}, at(a=0.02)),
        ({"a": Worker(1.0, offer_delay_s=0.3), "b": Worker(2.0)}, at(b=OFFER_GRACE_S)),
        ({"a": Worker(1.0, offer_delay_s=0.3), "b": Worker(2.0, free_bytes=0)}, at(a=0.3)),
        ({"a": Worker(1.0, offer_delay_s=0.3), "me": Worker(9.0)}, at(me=0.01)),
        ({"a": Worker(1.0, offer_delay_s=0.3), "me": Worker(9.0, wait_s=9.0)}, at(a=0.3)),
        ({"a": Worker(1.0, offer_delay_s=2.0), "me": Worker(9.0, wait_s=9.0)}, at(me=OFFER_WAIT_MAX_S)),
        ({"a": Worker(1.0, offer_delay_s=0.01), "b": Worker(0.5, offer_delay_s=0.03), "c": Worker(2.0)}, at(b=0.03)),
        ({"a": Worker(1.0, free_bytes=9), "b": Worker(2.0, free_bytes=10)}, at(b=0)),
    ],
)
@in_virtual_time
async def test_image_waits_for_offers_only_as_long_as_it_has_no_good_alternative(workers, expected):
    fleet = Fleet(**workers)
    await fleet.request()
    assert fleet.sent == expected
    await fleet.delegator.close()


@in_virtual_time
async def test_images_share_one_offer_per_interval():
    fleet = Fleet(a=Worker(0.01, lanes=4, offer_delay_s=0.001))
    while fleet.elapsed_s < 2.5 * POLL_INTERVAL_S:
        await asyncio.gather(fleet.request(), fleet.request())
    assert fleet.asked == ["a"] * 3


@in_virtual_time
async def test_recent_offer_is_used_while_the_next_is_on_its_way():
    fleet = Fleet(a=Worker(0.01, offer_delay_s=0.2))
    await fleet.request()
    await asyncio.sleep(0.8 - fleet.elapsed_s)
    await fleet.request()
    assert fleet.sent == at(a=0.2) + at(a=0.8)
    await fleet.delegator.close()
    assert (fleet.elapsed_s < 0.9, len(asyncio.all_tasks())) == (True, 1)


@pytest.mark.parametrize(
    ("policy", "local_s", "asked"),
    [
        (DelegationPolicy.ALWAYS, 3.0, ["a", "a"]),
        (DelegationPolicy.ALWAYS, 2.0, ["a"]),
        (DelegationPolicy.ALWAYS, 0.001, []),
        (DelegationPolicy.AUTO, 3.0, []),
    ],
)
@in_virtual_time
async def test_offers_are_prefetched_only_from_members_that_may_be_chosen(policy, local_s, asked):
    fleet = Fleet(policy, a=Worker(1.0))
    for _ in range(2):
        fleet.delegator.prefetch_offers(Load(KEY.encoder.digest, 10), Worker(local_s))
        await asyncio.sleep(2)
    assert fleet.asked == asked


@in_virtual_time
async def test_slow_member_is_a_worse_choice():
    fleet = Fleet(a=Worker(0.15), b=Worker(0.2))
    nodes = [(await fleet.request()).node]
    fleet.workers["a"].is_available = False
    nodes.append((await fleet.request()).node)
    assert nodes == ["a", "b"]


@pytest.mark.parametrize("is_bulk", [False, True])
@in_virtual_time
async def test_slow_member_gets_the_image_if_there_is_no_other(is_bulk):
    fleet = Fleet(a=Worker(0.1, offer_delay_s=1.5))
    fleet.workers["a"].is_available = False
    assert (await fleet.request(is_bulk=is_bulk)).node == "a"


@in_virtual_time
async def test_late_offer_does_not_fail_the_images_that_have_waited_for_their_turn():
    fleet = Fleet(a=Worker(0.1, offer_delay_s=1.5, upload_s=ACCEPT_TIMEOUT_S + 5))
    assert [found.node for found in await fleet.run_job(3, nbytes=100_000)] == ["a"] * 3


@in_virtual_time
async def test_member_without_offers_is_replaced_only_once_it_stops_receiving():
    fleet = Fleet(a=Worker(0.1, upload_s=HANGS_S), b=Worker(0.2))
    fleet.workers["a"].receives_until = 30
    request = asyncio.ensure_future(fleet.request(nbytes=100_000))
    await asyncio.sleep(1)
    fleet.workers["a"].offer_delay_s = HANGS_S
    await request
    assert fleet.sent == [*at(a=0), ("b", pytest.approx(30 + SILENCE_MAX_S, abs=0.5))]


@in_virtual_time
async def test_busy_local_encoder_does_not_wait_for_a_slow_members_offer():
    fleet = Fleet(a=Worker(0.1, offer_delay_s=HANGS_S), me=Worker(1.0, wait_s=1.0))
    fleet.workers["a"].is_available = False
    await fleet.request()
    assert fleet.sent == at(me=0)
    await fleet.delegator.close()


@in_virtual_time
async def test_member_that_loads_its_model_during_a_job_takes_part():
    fleet = Fleet(me=Worker(1.0), a=Worker(1.0))
    offer, fleet.workers["a"].offer = fleet.workers["a"].offer, NO_OFFER
    asyncio.get_running_loop().call_later(0.5, setattr, fleet.workers["a"], "offer", offer)
    await fleet.run_job(12)
    assert JOINER_POLL_S <= next(time_s for node, time_s in fleet.sent if node == "a") < JOINER_POLL_S + 0.3


@in_virtual_time
async def test_window_counts_only_the_workers_that_take_bulk_images():
    fleet = Fleet(a=Worker(0.5), declines=Worker(0.5, accepts_bulk=False), full=Worker(0.5, free_bytes=0))
    await fleet.request()
    assert [fleet.delegator.suggest_window(KEY.encoder.digest, queue) for queue in (None, Worker(0.5))] == [3, 6]


# Hedging


@pytest.mark.parametrize(
    ("workers", "expected"),
    [
        ({"a": Worker(1.0, HANGS_S), "b": Worker(1.5)}, at(a=0, b=HEDGED_S)),
        ({"a": Worker(1.0, HANGS_S), "b": Worker(None, 1.0, wait_s=1.0)}, at(a=0, b=HEDGED_S)),
        ({"a": Worker(None, HANGS_S), "b": Worker(1.0)}, at(a=0, b=LATE_UNTIMED_S)),
        ({"a": Worker(None, 9.0), "b": Worker(None, 1.0, wait_s=1.0)}, at(a=0)),
        ({"a": Worker(1.0, HANGS_S), "b": Worker(1.5), "c": Worker(2.0)}, at(a=0, b=HEDGED_S)),
        (
            {"a": Worker(1.0, HANGS_S), "b": Worker(1.5, HANGS_S), "c": Worker(2.0)},
            at(a=0, b=HEDGED_S, c=2 * HEDGED_S + 1.0),
        ),
        ({"a": Worker(1.0, HANGS_S), "me": Worker(3.0)}, at(a=0, me=1.75)),
        ({"a": Worker(None, 1.0), "me": Worker(3.0)}, at(a=0, me=0)),
        ({"a": Worker(0.9), "me": Worker(1.0, 2.0)}, at(me=0)),
    ],
)
@in_virtual_time
async def test_late_image_also_goes_to_the_next_worker_and_the_loser_is_canceled(workers, expected):
    fleet = Fleet(**workers)
    await fleet.request()
    await asyncio.sleep(0)
    assert (fleet.sent, fleet.running) == (expected, 0)


@in_virtual_time
async def test_member_that_stops_making_offers_is_replaced_even_by_an_untimed_one():
    fleet = Fleet(a=Worker(None, HANGS_S), b=Worker(None, 1.0, wait_s=1.0))
    asyncio.get_running_loop().call_later(0.1, setattr, fleet.workers["a"], "offer_delay_s", HANGS_S)
    await fleet.request()
    assert fleet.sent[1] == ("b", pytest.approx(SILENCE_MAX_S, abs=0.11))


@pytest.mark.parametrize(("stops_offering", "expected_s"), [(True, SILENCE_MAX_S), (False, 20.0 + LATE_S)])
@in_virtual_time
async def test_slow_member_keeps_its_image_as_long_as_it_makes_offers(stops_offering, expected_s):
    fleet = Fleet(a=Worker(10.0, HANGS_S), b=Worker(11.0))
    if stops_offering:
        asyncio.get_running_loop().call_later(0.1, setattr, fleet.workers["a"], "offer_delay_s", HANGS_S)
    await fleet.request()
    assert expected_s <= fleet.sent[1][1] <= expected_s + 1.1


@pytest.mark.parametrize(
    ("is_bulk", "margin_s", "next_nodes"), [(True, LATE_BULK_S + BUSY_PAUSE_S, "ba"), (False, LATE_S, "aa")]
)
@in_virtual_time
async def test_member_that_was_late_with_a_bulk_image_is_avoided_for_a_while(is_bulk, margin_s, next_nodes):
    fleet = Fleet(a=Worker(0.1, HANGS_S), b=Worker(0.2))
    await fleet.request(is_bulk=is_bulk)
    assert fleet.sent == at(a=0, b=0.2 + margin_s)
    fleet.workers["a"].actual_s = 0.1
    for node in next_nodes:
        assert (await fleet.request()).node == node
        await asyncio.sleep(LATE_PAUSE_S)


# Failures


@pytest.mark.parametrize(
    ("outcome", "pause_s"),
    [
        (None, FAILED_PAUSE_S),
        (DelegatedResult("invalid", "a", True), FAILED_PAUSE_S),
        (EncoderUnavailable("busy", retry_after_s=5.0), 5.0),
        (EncoderUnavailable("busy", retry_after_s=0.0), BUSY_PAUSE_S),
    ],
)
@in_virtual_time
async def test_only_member_is_tried_again_after_a_pause(outcome, pause_s):
    fleet = Fleet(a=Worker(0.1, outcomes=[outcome]))
    assert (await fleet.request()).payload == "features"
    assert 0.099 + pause_s <= fleet.sent[1][1] <= 0.201 + pause_s
    assert fleet.stats.delegated_out == 1


@in_virtual_time
async def test_member_that_has_failed_is_a_last_resort_for_other_images():
    fleet = Fleet(a=Worker(0.1, outcomes=[None]), b=Worker(0.2))
    assert [(await fleet.request()).node for _ in range(2)] == ["b", "b"]
    del fleet.workers["b"]
    await fleet.request()
    assert fleet.sent[-1:] == at(a=0.5)


@pytest.mark.parametrize(
    ("worker", "message", "elapsed_s"),
    [
        (Worker(0.1, free_bytes=0), "all members that run the encoder are at capacity", ACCEPT_TIMEOUT_S),
        (Worker(0.1, offer_delay_s=HANGS_S), "all members that run the encoder are at capacity", ACCEPT_TIMEOUT_S),
        (Worker(0.1, outcomes=[EncoderUnavailable("broken", retry_after_s=60.0)]), "a reported: broken", 0.1),
        (Worker(ACCEPT_TIMEOUT_S, outcomes=[None]), "a did not respond", ACCEPT_TIMEOUT_S),
        (None, "no reachable member runs the encoder", 0.0),
    ],
)
@in_virtual_time
async def test_request_fails_as_soon_as_no_member_can_accept_it_in_time(worker, message, elapsed_s):
    await asyncio.sleep(100)
    fleet = Fleet(camera=Worker(1.0), **({"a": worker} if worker else {}))
    fleet.workers["camera"].offer = NO_OFFER
    with pytest.raises(EncoderUnavailable, match=message):
        await fleet.request()
    assert fleet.elapsed_s == pytest.approx(elapsed_s, abs=0.7)


@in_virtual_time
async def test_member_whose_last_refusal_is_old_is_asked_again():
    fleet = Fleet(a=Worker(0.1))
    offer, fleet.workers["a"].offer = fleet.workers["a"].offer, NO_OFFER
    for _ in range(2):
        with pytest.raises(EncoderUnavailable):
            await fleet.request()
    assert fleet.elapsed_s == 0
    fleet.workers["a"].offer = offer
    await asyncio.sleep(2)
    assert (await fleet.request()).node == "a"


@pytest.mark.parametrize(("is_bulk", "accepts_bulk"), [(False, False), (True, True)])
@in_virtual_time
async def test_image_waits_for_a_full_member_that_would_take_its_kind(is_bulk, accepts_bulk):
    fleet = Fleet(a=Worker(0.1, free_bytes=0, accepts_bulk=accepts_bulk, offer_delay_s=0.6))
    free = Worker(0.1, accepts_bulk=accepts_bulk).offer
    asyncio.get_running_loop().call_later(3, setattr, fleet.workers["a"], "offer", free)
    assert (await fleet.request(is_bulk=is_bulk)).node == "a"


@pytest.mark.parametrize(("offered_s", "expected"), [(0.1, at(a=0, me=0.1)), (None, at(a=0, me=0))])
@in_virtual_time
async def test_image_that_a_member_rejects_is_encoded_here_once(offered_s, expected):
    fleet = Fleet(me=Worker(3.0), a=Worker(offered_s, 0.1, outcomes=[UndecodableImage("no decoder")]), b=Worker(0.5))
    assert ((await fleet.request()).node, fleet.sent) == ("me", expected)


@in_virtual_time
async def test_node_without_an_encoder_passes_on_a_rejection_and_obeys_its_policy():
    with pytest.raises(UndecodableImage):
        await Fleet(a=Worker(0.1, outcomes=[UndecodableImage("no decoder")])).request()
    with pytest.raises(StaysHere):
        await Fleet(DelegationPolicy.NEVER, a=Worker(0.1)).request()


@pytest.mark.parametrize(("is_new", "source"), [(True, Source.ENCODER), (False, Source.PEER)])
@in_virtual_time
async def test_result_says_whether_the_member_had_to_encode(is_new, source):
    fleet = Fleet(a=Worker(0.1, outcomes=[DelegatedResult("features", "holder", is_new)]))
    assert await fleet.request() == FoundFeatures("features", source, "holder", was_delegated=True)


# Bulk images


@pytest.mark.parametrize(("nbytes", "expected_s"), [(10, [0, 0, 0.25, 0.25]), (10**5, [0, 0.03, 0.25, 0.28])])
@in_virtual_time
async def test_bulk_image_is_sent_the_moment_that_an_upload_or_an_encode_ends(nbytes, expected_s):
    fleet = Fleet(a=Worker(0.22, upload_s=0.03))
    await fleet.run_job(4, nbytes=nbytes)
    assert [time_s for _, time_s in fleet.sent] == pytest.approx(expected_s, abs=0.001)
    assert fleet.delegator._backlogs == {}


@in_virtual_time
async def test_full_backlog_refuses_only_bulk_images(monkeypatch):
    monkeypatch.setattr(delegation, "BULK_WAITING_MAX", 2)
    fleet = Fleet(a=Worker(1.0))
    job = asyncio.ensure_future(fleet.run_job(2))
    await asyncio.sleep(0.01)
    more = asyncio.ensure_future(fleet.run_job(2))
    await asyncio.sleep(0.01)
    with pytest.raises(EncoderBusy):
        await fleet.request(is_bulk=True)
    await fleet.request()
    assert fleet.sent[2:3] == at(a=0.02)
    await asyncio.gather(job, more)


@in_virtual_time
async def test_slower_worker_gets_bulk_images_while_the_fastest_has_no_room():
    fleet = Fleet(a=Worker(0.1, offer_delay_s=0.001), b=Worker(0.45, offer_delay_s=0.001))
    await fleet.run_job(12)
    assert [node for node, time_s in fleet.sent if time_s < 0.05] == ["a", "a", "b", "b"]


@in_virtual_time
async def test_failure_of_an_abandoned_attempt_is_not_logged():
    async def fail_when_canceled(state, ticket):
        try:
            await asyncio.sleep(HANGS_S)
        finally:
            raise EncoderUnavailable("stopped")

    logged, fleet = [], Fleet(me=Worker(3.0), a=Worker(None, 0.1))
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: logged.append(context))
    fleet.encode_here = fail_when_canceled
    await fleet.request()
    await asyncio.sleep(1)
    gc.collect(0)
    assert logged == []


@pytest.mark.parametrize(
    ("is_bulk", "has_backlog", "is_taken_back"), [(True, True, False), (True, False, True), (False, True, True)]
)
@in_virtual_time
async def test_waiting_bulk_images_go_before_taking_back_a_bulk_image(is_bulk, has_backlog, is_taken_back):
    fleet = Fleet(me=Worker(1.0), a=Worker(0.1, 2.0))
    request = asyncio.ensure_future(fleet.request(is_bulk=is_bulk))
    await asyncio.sleep(0.01)
    if has_backlog:
        fleet.delegator._backlogs[KEY.encoder.digest] = delegation._Backlog(1)
    assert (await request).node == ("me" if is_taken_back else "a")


@in_virtual_time
async def test_member_that_missed_a_poll_is_asked_again_and_used_as_soon_as_it_offers():
    fleet = Fleet(a=Worker(0.1, offer_delay_s=HANGS_S), b=Worker(1.0, offer_delay_s=3 * SILENCE_MAX_S))
    asyncio.get_running_loop().call_later(1, setattr, fleet.workers["b"], "offer_delay_s", 0.25)
    await fleet.request()
    assert fleet.sent == [("b", pytest.approx(SILENCE_MAX_S + 0.3, abs=0.06))]
    await fleet.delegator.close()


@in_virtual_time
async def test_wait_for_offers_lasts_as_long_as_the_newest_request_deserves():
    fleet = Fleet(a=Worker(1.0, offer_delay_s=HANGS_S), me=Worker(9.0, wait_s=9.0))
    fleet.delegator.prefetch_offers(Load(KEY.encoder.digest, 10), fleet.workers["me"])
    await asyncio.sleep(1)
    fleet.workers["b"] = Worker(1.0, offer_delay_s=0.3)
    await fleet.request()
    assert fleet.sent == at(b=1.3)
    await fleet.delegator.close()


@in_virtual_time
async def test_image_that_is_on_time_is_checked_only_a_few_times(monkeypatch):
    fleet, checks = Fleet(a=Worker(2.0, 2.5)), []
    watch(monkeypatch, worker_choice, "late_at").side_effect = lambda *_: checks.append(fleet.elapsed_s)
    await fleet.request()
    assert checks[:7] == pytest.approx([0, 0.5, 1, 1.5, 2, 2.1, 2.2], abs=0.01)


class Workers:
    """Members with fixed `offers`. Each responds after a second, with its next of `replies` or else with features."""

    def __init__(self, offers, replies=(), *, local=None, silent="", policy=DelegationPolicy.ALWAYS, is_secured=False):
        self.events, self.stats, self._now = [], Stats(), asyncio.get_running_loop().time
        self._offers, self._silent, self._started = offers, silent, self._now()
        self._replies = {node: list(each) for node, each in dict(replies).items()}
        peers = Mock(peer_ids=lambda: list(offers), request_offer=self._offer, encode=self._encode)
        peers.name, peers.is_unreachable = str, lambda node: node == "down"
        selector = Mock(me="me", costs=CostModel(), peers=peers, is_available=lambda node: node != "down")
        self._delegator = Delegator(
            selector,
            policy=policy,
            is_secured=is_secured,
            accepts=lambda *_, **__: True,
            now=self._now,
            record_refusal=Mock(),
            stats=self.stats,
        )
        state = Mock(queue=Mock(make_offer=lambda *_: local, stalled_s=0.0))
        self._local = local and LocalWorker(state, self._encode_locally, self._started + 0.1, 0.1)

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


@in_virtual_time
async def test_free_local_encoder_does_not_wait_for_an_offer_that_cannot_arrive_in_time(monkeypatch):
    monkeypatch.setattr(CostModel, "round_trip_s", lambda *_: 0.15)
    workers = Workers({"a": None}, local=SLOW)
    running = asyncio.ensure_future(workers.run())
    await asyncio.sleep(0.01)
    assert workers.events == ["me 0"]
    await running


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

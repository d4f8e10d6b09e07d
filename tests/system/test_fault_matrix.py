"""Every way of asking gives the same results, errors and counters, on real nodes and under each fault.

The dimensions are single and batch calls, the sync and async clients, and `get`, `has`, `encode=` and `cached`.
"""

import asyncio
import inspect
import json
import os
import signal
import sys
import time
from contextlib import contextmanager
from itertools import product
from typing import NamedTuple
from urllib.request import urlopen

import edgecache
import numpy as np
import pytest
from edgecache import Client, NoNodeAnswers, Refused, SyncClient
from edgecache.protocol.keys import digest_of

from tests.client.shared_node import ENCODER, limit_transports
from tests.integrations.fake_client import settled
from tests.seeds import soaked
from tests.system.nodes import NODE, Nodes, until
from tests.system.relay import Relay

# Both clients run the same core, so two pairs cover each client and each transport. `make soak` adds the others.
CLIENTS = ["sync over shared memory", "async over http"]
OTHER_CLIENTS = ["sync over http", "async over shared memory"]
FLAGS = "--no-encoder", "--no-mdns"
# Shorter waits keep the matrix quick. A hung peer is never declared dead, so its keys stay unanswered.
CONSTANTS = {
    "WAIT_DEFAULT_S": 0.05,
    "FETCH_TIMEOUT_S": 0.3,
    "NO_WAIT_S": 0.05,
    "SUSPICION_MIN_S": 3600,
    "SUSPICION_MAX_S": 3600,
}
PROGRAM = f"""
import sys, edgecache.node.daemon.process
from edgecache.node.discovery.membership import Membership
for module in [module for name, module in sys.modules.items() if name.startswith("edgecache.node.")]:
    vars(module).update({{name: value for name, value in {CONSTANTS}.items() if name in vars(module)}})
{NODE}"""
SLOW_BYTES_PER_S = 500_000
# The relay carries no datagrams, so a probe queues behind features and would sometimes make the peer a suspect.
SLOW_LINK_PROGRAM = PROGRAM.replace(NODE, f"Membership.handle_suspect = lambda *_: []\n{NODE}")


class Site(NamedTuple):
    """A cluster with a fault. `url` is the client's node, and known images are first stored through `seed_url`."""

    url: str
    seed_url: str
    known: int = 3
    """The number of known images in a workload."""
    tokens: int = 4
    new_tokens: int = 4
    absent: str = "miss"
    """The outcome of reading an image that was never stored."""
    stores_new: bool = True


@contextmanager
def healthy(nodes):
    node = nodes.start(*FLAGS)
    yield Site(node.url, node.url)


@contextmanager
def cloud_outage(nodes):
    cloud = nodes.start(*FLAGS, "--role", "cloud", "--disk", "16MiB")
    node = nodes.start(*FLAGS, "--cloud", f"edgecache://{cloud.peer}", program=PROGRAM)
    cloud.kill()
    yield Site(node.url, node.url, absent="unanswered")


@contextmanager
def hung_peer(nodes):
    peer = nodes.start(*FLAGS)
    node = nodes.start(*FLAGS, "--seed", peer.peer, program=PROGRAM)
    node.until_members(2)
    with SyncClient(node.url, **ENCODER) as client:
        assert client.put("name:replicated", np.ones(256)) == 2
    peer.process.send_signal(signal.SIGSTOP)
    yield Site(node.url, node.url, absent="unanswered")


@contextmanager
def slow_link(nodes):
    """The entries that only the peer holds take longer to arrive than a silent peer is given."""
    with Relay(SLOW_BYTES_PER_S) as relay:
        listen = relay.reserve_target()
        peer = nodes.start(*FLAGS, "--replicas", "1", "--peer-listen", listen, "--advertise", relay.address)
        node = nodes.start(*FLAGS, "--replicas", "1", "--seed", relay.address, program=SLOW_LINK_PROGRAM)
        for member in (node, peer):
            member.until_members(2)
        yield Site(node.url, peer.url, known=12, tokens=40, new_tokens=1)


@contextmanager
def full_tier(nodes):
    node = nodes.start(*FLAGS, "--memory", "1MiB")
    yield Site(node.url, node.url, new_tokens=1100, stores_new=False)


@pytest.fixture(scope="module", params=[healthy, cloud_outage, hung_peer, slow_link, full_tier])
def site(request, tmp_path_factory):
    nodes = Nodes(tmp_path_factory.mktemp("faults"), is_forked=True)
    try:
        with request.param(nodes) as site:
            yield site
    finally:
        nodes.kill_all()


class Workload:
    """Fresh images, a model for them, and the change in the node's counters."""

    def __init__(self, site):
        self.site = site
        self.known = [b"known" + os.urandom(16) for _ in range(site.known)]
        self.new = [b"new" + os.urandom(16) for _ in range(2)]
        self.computed = []

    def features(self, image):
        tokens = self.site.new_tokens if image.startswith(b"new") else self.site.tokens
        return np.random.default_rng(list(image)).standard_normal((tokens, 256), np.float32)

    def model(self, image):
        self.computed.append(image)
        return self.features(image)

    def counters(self):
        with urlopen(f"{self.site.url}/v1/stats") as response:
            stats = json.load(response)
        return np.array([stats["requests"], sum(stats["hits"].values()), stats["misses"]])

    def assert_counted(self, before, hits, misses):
        """Clients report their hits in shared memory with a delay."""
        until(lambda: (self.counters() - before)[0] >= hits + misses, "the requests are counted")
        assert list(self.counters() - before) == [hits + misses, hits, misses]


async def resolve(result):
    return await result if inspect.isawaitable(result) else result


@pytest.fixture(params=CLIENTS + soaked(OTHER_CLIENTS))
async def client(request, site, monkeypatch):
    kind, _, transport = request.param.partition(" over ")
    if transport == "shared memory" and sys.platform != "linux":
        pytest.skip("shared memory requires Linux")
    limit_transports(monkeypatch, transport)
    client = {"sync": SyncClient, "async": Client}[kind](site.url, **ENCODER)
    await resolve(client.stats())
    core = client._runner.core if isinstance(client, SyncClient) else client._core
    while not core.http.current_node._open_task.done():  # noqa: ASYNC110 (the task may belong to another loop)
        await asyncio.sleep(0.002)
    yield client
    await resolve(client.close())


async def read_singly(method, digests):
    outcomes = []
    for digest in digests:
        try:
            outcomes.append("hit" if await resolve(method(digest)) else "miss")
        except NoNodeAnswers:
            outcomes.append("unanswered")
    return outcomes


async def read_batch(client, digests, **options):
    hits = await resolve(client.get_many(digests, **options))
    return ["hit" if each in hits else "unanswered" if each in hits.unanswered else "miss" for each in digests]


@pytest.mark.parametrize("method", ["get", "has", "get_many"])
async def test_reads_agree(site, client, method):
    workload = Workload(site)
    with SyncClient(site.seed_url, **ENCODER) as seed:
        seed.put_many({digest_of(image): workload.features(image) for image in workload.known}, exact=True, fill=True)
    digests = list(map(digest_of, [workload.new[0], *workload.known]))
    before = workload.counters()
    for _ in range(2):  # The second pass finds the known images in shared memory.
        read = read_batch(client, digests) if method == "get_many" else read_singly(getattr(client, method), digests)
        assert await read == [site.absent, *["hit"] * site.known]
    workload.assert_counted(before, *((0, 0) if method == "has" else (2 * site.known, 2)))


async def test_puts_agree(site, client):
    workload = Workload(site)
    (first, second), features = map(digest_of, workload.new), workload.features(workload.new[0])
    try:
        single = await resolve(client.put(first, features, exact=True, fill=True))
    except Refused as error:
        single = error
    [batched] = await resolve(client.put_many({second: features}, exact=True, fill=True))
    outcomes = [outcome.status if isinstance(outcome, Refused) else outcome > 0 for outcome in (single, batched)]
    assert outcomes == [site.stores_new or 507] * 2


def build_encoder(way, client, workload, name):
    """Return a coroutine function that gives the features of a list of images, computing only what it must."""
    options = {"encode": workload.model, "exact": True, "encoder": name, "version": "1"}
    identity = {"name": name, "version": "1", "client": client}

    async def model(image):
        return workload.model(image)

    async def encode(images):
        return [(await resolve(client.encode(image, **options))).array for image in images]

    async def encode_many(images):
        return [features.array for features in await resolve(client.encode_many(images, **options))]

    async def call(images):
        return await resolve(function(images)) if "batch" in way else [await resolve(function(each)) for each in images]

    if way == "cached batch":
        function = edgecache.cached(lambda images: list(map(workload.model, images)), batched=True, **identity)
    elif "cached" in way:
        function = edgecache.cached(model if way == "cached async" else workload.model, **identity)
    return {"encode": encode, "encode_many": encode_many}.get(way, call)


@pytest.mark.parametrize(
    ("way", "client"),
    [
        *product(["encode", "encode_many"], CLIENTS),
        *(pytest.param(*case, marks=pytest.mark.soak) for case in product(["encode", "encode_many"], OTHER_CLIENTS)),
        ("cached", "sync over shared memory"),
        ("cached async", "sync over http"),
        ("cached batch", "sync over shared memory"),
        pytest.param("cached", "sync over http", marks=pytest.mark.soak),
        pytest.param("cached async", "sync over shared memory", marks=pytest.mark.soak),
        pytest.param("cached batch", "sync over http", marks=pytest.mark.soak),
    ],
    indirect=["client"],
)
async def test_read_through_callers_agree(site, client, way, monkeypatch):
    workload, name = Workload(site), way.replace(" ", "-")
    with SyncClient(site.seed_url) as seed:
        await build_encoder(way, seed, workload, name)(workload.known)
        settled()
    workload.computed.clear()
    encode, before, (first, second) = build_encoder(way, client, workload, name), workload.counters(), workload.new
    for images in ([*workload.known, first], [second, *workload.known, first]):
        results = await encode(images)
        assert all(map(np.array_equal, results, map(workload.features, images)))
        settled()
    misses = [first, second] if site.stores_new else [first, second, first]
    assert workload.computed == misses
    workload.assert_counted(before, 2 * site.known + 3 - len(misses), len(misses))


@pytest.mark.parametrize("site", [healthy], indirect=True)
@pytest.mark.parametrize("options", [{"exact": True}, {"reuse": 0.9}, {"encoder": "unnamed", "reuse": 0.9}], ids=str)
@pytest.mark.parametrize("method", ["get", "get_many"])
async def test_filtered_and_linked_lookups_count_once(site, client, method, options):
    workload = Workload(site)
    lossy, linked, absent = map(digest_of, workload.known)
    encoder = {"encoder": options.get("encoder", "mine"), "version": "1"}
    await resolve(client.put(lossy, workload.features(b"known"), **encoder))
    await resolve(client.link(linked, lossy, promise=0.95, **encoder))
    before, digests, options = workload.counters(), [lossy, linked, absent], options | encoder
    if method == "get":
        outcomes = await read_singly(lambda digest: client.get(digest, **options), digests)
    else:
        outcomes = await read_batch(client, digests, **options)
    hits = 0 if "exact" in options else 2
    assert outcomes == ["hit"] * hits + ["miss"] * (3 - hits)
    workload.assert_counted(before, hits, 3 - hits)


@pytest.mark.parametrize("way", ["encode", "encode_many", "cached", "cached batch"])
async def test_hung_local_node_delays_one_call_and_is_used_again_when_it_resumes(tmp_path, way, monkeypatch):
    nodes = Nodes(tmp_path, is_forked=True)
    try:
        node = nodes.start(*FLAGS)
        workload = Workload(Site(node.url, node.url))
        with SyncClient(node.url, timeout_s=600) as client:
            encode = build_encoder(way, client, workload, "hung")
            await encode(workload.known)
            settled()
            node.process.send_signal(signal.SIGSTOP)
            started = time.monotonic()
            for _ in range(40):
                await encode([os.urandom(16)])
            assert time.monotonic() - started < 10  # Each call would take 0.5 s if it waited.
            node.process.send_signal(signal.SIGCONT)
            until(lambda: client._runner.run_on_loop(client._runner.core.read_through.probe()), "the node is back")
            workload.computed.clear()
            await encode(workload.known)
            assert workload.computed == []
    finally:
        nodes.kill_all()

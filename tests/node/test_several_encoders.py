"""Tests for nodes that run secondary encoders besides their default one."""

from __future__ import annotations

import asyncio
from hashlib import sha256

import pytest
from edgecache.node.api.binary.delegated import IMAGES_MAX
from edgecache.node.encoders.local import IDENTIFY_WAIT_S, PRESSURE_IDLE_S_MIN
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.tiers.memory.pressure import MemoryLimit, MemoryReading
from edgecache.node.validity.versions.errors import UnknownEncoder
from edgecache.protocol import messages
from edgecache.protocol.errors import EncoderUnavailable
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.monitoring import ISSUES_MAX
from edgecache.protocol.phases import Phase, describe_phase
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster, wait_until
from tests.fakes import OWN, FakeEncoder

from .secondary_encoders import SECOND, THIRD, Model, broken


async def encode(node, image, name=None, version=None):
    """Encode `image` as a request does, and return the identity of its features."""
    encoder = await node.encoder_selector.resolve_for_image(FeatureQuery(encoder=name, version=version))
    return (await node.lookup.find_and_count(FeatureKey(digest_of(image), encoder), image)).payload.key.encoder


def now():
    return asyncio.get_running_loop().time()


@in_virtual_time
async def test_each_request_reaches_the_encoder_that_it_names():
    async with LocalCluster() as cluster:
        second = Model()
        node = await cluster.start(secondary=[second])
        await asyncio.sleep(60)
        assert second.starts == 0
        assert [await encode(node, b"a"), await encode(node, b"a", "second")] == [OWN, SECOND]
        assert await encode(node, b"b", "second", "1") == SECOND
        assert (node.encoder.images, second.images) == ([b"a"], [b"a", b"b"])


@in_virtual_time
async def test_invalidation_switches_between_two_local_versions():
    async with LocalCluster() as cluster:
        newer = EncoderIdentity(OWN.name, "2", sha256(b"newer").digest())
        node = await cluster.start(secondary=[Model(newer)])
        assert [await encode(node, b"a"), await encode(node, b"a", OWN.name, "2")] == [OWN, newer]
        assert (await node.invalidator.invalidate(OWN.name, "2")).is_current
        assert await encode(node, b"a") == newer


@pytest.mark.parametrize("default", [OWN, EncoderIdentity.declared("custom", "1")])
@pytest.mark.parametrize("other", [SECOND, EncoderIdentity.declared("second", "1")])
@in_virtual_time
async def test_node_without_an_encoder_delegates_to_each_and_agrees_on_the_default(default, other):
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=FakeEncoder(default), secondary=[Model(other)])
        bare = await cluster.add_peer(node, encoder=None)
        assert [await encode(bare, b"a", "second"), await encode(bare, b"a")] == [other, default]
        await asyncio.sleep(90)  # Usage reports expire, and unused encoders are retired.
        assert await bare.encoder_selector.resolve(FeatureQuery()) == default
        assert await encode(bare, b"b", "second") == other
        assert node.stats.delegated_in == 3
        assert (await bare.status.activities())[node.id].secondary_encoders == ["second@1"]


@in_virtual_time
async def test_older_members_see_only_the_default_as_running_and_keep_the_other():
    async with LocalCluster() as cluster:
        registry = (await cluster.start(secondary=[Model()])).versions.registry
        older_flags = messages.RUNS | messages.HOLDS
        assert [registry.usage_flags(each.digest) & older_flags for each in (OWN, SECOND)] == [
            messages.RUNS,
            messages.HOLDS,
        ]


@in_virtual_time
async def test_secondary_encoder_never_stands_in_for_a_broken_default():
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=broken(OWN), secondary=[Model()])
        bare = await cluster.add_peer(node, encoder=None)
        for each in (node, bare):
            assert await encode(each, each.name.encode(), "second") == SECOND
            with pytest.raises(EncoderUnavailable):
                await encode(each, b"a")
            with pytest.raises((EncoderUnavailable, UnknownEncoder)):
                await each.encoder_selector.resolve(FeatureQuery())


@in_virtual_time
async def test_broken_encoders_are_reported_and_leave_the_others_working():
    async with LocalCluster() as cluster:
        failing = [broken(EncoderIdentity.declared(f"bad{number}", "1")) for number in range(ISSUES_MAX + 1)]
        node = await cluster.start(secondary=[*failing, Model()])
        assert [await encode(node, b"a"), await encode(node, b"a", "second")] == [OWN, SECOND]
        with pytest.raises(EncoderUnavailable, match="module:bad0:make: failed: no weights"):
            await encode(node, b"a", "bad0")
        assert node.status.cluster()["node"]["issues"][0]["summary"] == "The encoder module:bad0:make has failed"
        activity = node.status.activity()
        assert messages.decode(activity.kind, messages.encode(activity)) == activity


@in_virtual_time
async def test_encoder_that_hangs_while_loading_delays_only_its_own_images():
    async with LocalCluster() as cluster:
        slow, quick = Model(is_loaded=False), Model(THIRD, is_loaded=False)
        quick.loads.set()
        node = await cluster.start(encoder=Model(OWN, is_loaded=False), secondary=[slow, quick])
        started = now()
        assert await encode(node, b"a", "third") == THIRD
        assert now() - started < 0.1
        waiting = asyncio.ensure_future(encode(node, b"a", "second"))
        await node.encoder_selector.wait_for_own_encoder("mine", "1")  # As a put does.
        assert now() - started < IDENTIFY_WAIT_S + 0.1
        remote = EncoderIdentity("remote", "1", bytes(32))
        await cluster.add_peer(node, encoder=FakeEncoder(remote))
        assert await encode(node, b"a", "remote") == remote
        await asyncio.sleep(60)
        slow.loads.set()
        assert await waiting == SECOND


@pytest.mark.parametrize("is_alone", [True, False])
@in_virtual_time
async def test_misspelled_name_does_not_wait_for_a_model_that_is_loading(is_alone):
    async with LocalCluster() as cluster:
        stuck = Model(is_loaded=False)
        stuck.status |= describe_phase(Phase.LOADING)
        node = await cluster.start(**{"encoder": stuck} if is_alone else {"secondary": [stuck, broken(THIRD)]})
        await asyncio.sleep(IDENTIFY_WAIT_S + 2)
        waiting, started = asyncio.ensure_future(encode(node, b"a", "second")), now()
        for name in ("secnod", "third"):
            with pytest.raises(EncoderUnavailable, match="module:second:make: loading"):
                await encode(node, b"a", name)
        assert (await node.invalidator.invalidate("mine", "2")).is_current
        await node.encoder_selector.wait_for_own_encoder(None)  # As a put without an encoder does.
        assert now() - started < 0.1
        await asyncio.sleep(60)
        stuck.loads.set()
        assert await waiting == SECOND


@in_virtual_time
async def test_download_from_the_hub_never_delays_other_kinds_of_name():
    async with LocalCluster() as cluster:
        model = Model(is_loaded=False)
        model.spec = "hf:facebook/dinov2-small"
        node, started = await cluster.start(encoder=model), now()
        with pytest.raises(UnknownEncoder):
            await encode(node, b"a", "dinov2-small")
        await node.encoder_selector.wait_for_own_encoder("function:mine", "1+image")
        assert now() - started < 0.1


@in_virtual_time
async def test_members_learn_of_an_encoder_that_loads_on_a_retry():
    async with LocalCluster() as cluster:
        second = broken()
        node = await cluster.start(secondary=[second])
        bare = await cluster.add_peer(node, encoder=None)
        await asyncio.sleep(5)
        second.load_error = None
        second.loads.set()
        await second.describe()
        await asyncio.sleep(5)
        assert await encode(bare, b"a", "second") == SECOND


@in_virtual_time
async def test_member_is_used_as_soon_as_its_model_has_loaded():
    async with LocalCluster() as cluster:
        model = Model(is_loaded=False)
        bare = await cluster.add_peer(await cluster.start(encoder=model), encoder=None)
        bare.versions.registry.register(SECOND)  # As after a restart of that member.
        with pytest.raises(EncoderUnavailable, match="no reachable member runs"):
            await encode(bare, b"a")
        model.loads.set()
        await asyncio.sleep(2)
        assert await encode(bare, b"a") == SECOND


@in_virtual_time
async def test_hung_encoder_takes_no_capacity_from_another():
    async with LocalCluster() as cluster:
        second = Model()
        second.gate.clear()
        node = await cluster.start(secondary=[second])
        bare = await cluster.add_peer(node, encoder=None)
        stuck = [asyncio.ensure_future(encode(bare, bytes([number]), "second")) for number in range(IMAGES_MAX)]
        stuck.append(asyncio.ensure_future(encode(node, b"local", "second")))
        await wait_until(lambda: node.responder.delegated.count == IMAGES_MAX)
        started = now()
        assert await encode(bare, b"a") == OWN
        assert now() - started < 0.1
        second.gate.set()
        assert set(await asyncio.gather(*stuck)) == {SECOND}


@in_virtual_time
async def test_each_encoder_has_its_own_speed():
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=Model(OWN, encode_s=0.05), secondary=[Model(encode_s=2.0)])
        for image in (b"a", b"b", b"c"):
            await asyncio.gather(encode(node, image), encode(node, image, "second"))
        offers = [node.responder.delegated.make_offer("asker", each.digest) for each in (OWN, SECOND)]
        assert [offer.encode_ms for offer in offers] == [50, 2000]


@in_virtual_time
async def test_memory_pressure_unloads_the_longest_idle_encoder_first():
    async with LocalCluster() as cluster:
        used_bytes, models = 50, [Model(), Model(THIRD), Model(EncoderIdentity.declared("busy", "1"))]
        for model, idle_s in zip(models, (10.0, 20.0, PRESSURE_IDLE_S_MIN / 2), strict=True):
            model.idle_for_s = idle_s
        await cluster.start(secondary=models, pressure=lambda: MemoryReading([MemoryLimit(100, used_bytes)]))
        await asyncio.sleep(5.5)
        assert [model.status["state"] for model in models] == ["ready"] * 3
        used_bytes = 92
        await asyncio.sleep(1)
        assert [model.status["state"] for model in models] == ["ready", "unloaded", "ready"]
        await asyncio.sleep(5)
        assert [model.status["state"] for model in models] == ["unloaded", "unloaded", "ready"]


async def test_models_and_status_list_every_encoder(cluster, serve, run):
    custom = EncoderIdentity.declared("custom", "1")
    node = await cluster.start(secondary=[Model(custom), broken()])
    bare = await cluster.add_peer(node, encoder=None)
    for each in (bare, node):
        response = await (await serve(each)).get("/v1/models")
        assert {model["id"] for model in (await response.json())["data"]} == {OWN.name, "custom"}
    _, output, _ = await run("status", "--url", node.url)
    assert [line for line in output.splitlines() if line.startswith("encoder")] == [
        "encoder   edgecache/tiny@1 (default), fake on cpu, ready",
        "encoder   custom@1, fake on cpu, ready",
        "encoder   module:second:make, fake on cpu, failed: no weights",
    ]

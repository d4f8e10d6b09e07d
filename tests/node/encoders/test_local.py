"""Which weights a request means while a device's own model is loading or has failed, beside a member with old ones."""

# ruff: noqa: ASYNC240

import asyncio
import base64
import json
from functools import partial
from pathlib import Path

import pytest
from edgecache import Refused
from edgecache.encoder.spec import Spec
from edgecache.encoder.worker import stored_model
from edgecache.node.encoders import local
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.validity.versions.errors import UnknownEncoder, WeightsUnknown
from edgecache.protocol.keys import EncoderIdentity, digest_of
from edgecache.protocol.problems import ProblemCode

from tests.fakes import FakeEncoder, features_of
from tests.node.secondary_encoders import Model, broken, refuse_texts
from tests.node.validity.versions.helpers import weights

DIGEST = digest_of(b"a")
# The spec, the file that a retraining replaces, the name and the version.
KINDS = {
    "directory": ("int8:./shelf", "shelf/model.safetensors", "int8:shelf", "local"),
    "onnx": ("onnx:shelf/model.onnx", "shelf/model.onnx", "onnx:model", "local"),
    "export": ("onnx:shelf/model.onnx", "shelf/model.onnx", "hf:products", "local+int8"),
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(stored_model, "SETTLED_S", 0)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    for name in ("shelf", "data"):
        Path(name).mkdir()


def configure(spec, identity, *, fails=False):
    model = broken(identity) if fails else Model(identity, is_loaded=False)
    model.spec = spec
    model.source = stored_model.examine_source(Spec.parse(spec))
    return model


async def boot(cluster, model, *, is_secondary=False):
    encoders = {"secondary": [model]} if is_secondary else {"encoder": model}
    return await cluster.start("board", versions_path=Path("data/versions.json").absolute(), **encoders)


async def run_once(cluster, spec, identity):
    model = configure(spec, identity)
    node = await boot(cluster, model)
    if isinstance(model.source, stored_model.StoredModel):
        model.source.begin_load()
        model.source.end_load(identity.version)
    model.loads.set()
    await node.encoders.local.default_identity()
    assert await node.persistence.save_versions()
    await node.leave()


class Rollout:
    """A board that has run the `old` weights before, and a member that still does and has their entry."""

    def __init__(self, cluster, connect, serve, kind):
        self.spec, self.file, self.name, version = KINDS[kind]
        self.old = weights(1, self.name, version)
        self.new = weights(2, self.name, version)
        self.named = [self.name, str(self.old)]
        self.pinned = f"{self.name}@{self.old.exact_version}"
        self._cluster = cluster
        self._connect = connect
        self._serve = serve

    async def restart(self, *, is_retrained, fails=False, is_secondary=False):
        if is_retrained:
            Path(self.file).write_text("retrained")
        self.model = configure(self.spec, self.new if is_retrained else self.old, fails=fails)
        self.node = await boot(self._cluster, self.model, is_secondary=is_secondary)
        member = await self._cluster.start("member", encoder=FakeEncoder(self.old))
        self.cache = await self._connect(self.node, member)
        self.http = await self._serve(self.node)
        await member.lookup.find_and_count(FeatureQuery().key(DIGEST, self.old), b"a")
        await self.cache.cluster()  # The client now knows a member to fail over to.

    def list_reads(self, encoder):
        """Return calls whose results are true for a hit."""
        calls = (self.cache.get, DIGEST), (self.cache.has, DIGEST), (self.cache.get_many, [DIGEST])
        return [partial(call, argument, encoder=encoder) for call, argument in calls]

    async def embed(self, encoder):
        image = f"data:image/png;base64,{base64.b64encode(b'a').decode()}"
        return await self.http.post("/v1/embeddings", json={"model": encoder or "", "input": [image]})


@pytest.fixture(params=KINDS)
async def rollout(request, cluster, connect, serve):
    rollout = Rollout(cluster, connect, serve, request.param)
    Path(rollout.file).write_text("old")
    await run_once(cluster, rollout.spec, rollout.old)
    return rollout


@pytest.mark.parametrize("is_secondary", [False, True])
async def test_failed_retraining_answers_only_for_a_fingerprint(rollout, is_secondary):
    await rollout.restart(is_retrained=True, fails=True, is_secondary=is_secondary)
    cache = rollout.cache
    for encoder in rollout.named if is_secondary else [None, *rollout.named]:
        calls = [
            *rollout.list_reads(encoder),
            partial(cache.encode, b"a", encoder=encoder),
            partial(cache.similar, DIGEST.hex(), encoder=encoder),
        ]
        if encoder is not None:
            calls.append(partial(cache.put, DIGEST, features_of(b"new"), encoder=encoder))
        for call in calls:
            with pytest.raises(Refused, match="no weights") as refusal:
                await call()
            assert refusal.value.code == ProblemCode.ENCODER_UNAVAILABLE
            assert refusal.value.detail.endswith(rollout.pinned)
        assert (await rollout.embed(encoder)).status == 503
    assert all([await read() for read in rollout.list_reads(rollout.pinned)])
    assert (await cache.encode(b"b", encoder=rollout.pinned)).key.encoder == rollout.old


@pytest.mark.parametrize("is_secondary", [False, True])
async def test_requests_wait_for_retrained_weights(rollout, is_secondary, monkeypatch):
    monkeypatch.setattr(local, "IDENTIFY_WAIT_S", 0)
    await rollout.restart(is_retrained=True, is_secondary=is_secondary)
    cache = rollout.cache
    reads = asyncio.gather(*(read() for encoder in rollout.named for read in rollout.list_reads(encoder)))
    encodes = asyncio.gather(*(cache.encode(b"b", encoder=encoder) for encoder in rollout.named))
    put = asyncio.ensure_future(cache.put(digest_of(b"c"), features_of(b"c"), encoder=rollout.name))
    assert all([await read() for read in rollout.list_reads(rollout.pinned)])
    rollout.model.loads.set()
    assert not any(await reads)
    assert {features.key.encoder for features in await encodes} == {rollout.new}
    await put
    assert (await cache.get(digest_of(b"c"), encoder=rollout.name)).key.encoder == rollout.new


@pytest.mark.parametrize("fails", [False, True])
async def test_unchanged_model_hits_without_loading(rollout, cluster, fails):
    await rollout.restart(is_retrained=False, fails=fails)
    await cluster.add_peer(rollout.node, "upgraded", encoder=FakeEncoder(rollout.new))
    for encoder in [None, *rollout.named] if fails else rollout.named:
        assert all([await read() for read in rollout.list_reads(encoder)])
    if fails:
        assert (await rollout.cache.encode(b"b", encoder=rollout.name)).key.encoder == rollout.old


async def test_fingerprint_of_another_release_is_not_trusted(rollout, monkeypatch):
    monkeypatch.setattr(local, "VERSION", "99.0.0")
    await rollout.restart(is_retrained=False, fails=True)
    with pytest.raises(Refused, match="no weights"):
        await rollout.cache.get(DIGEST, encoder=rollout.name)


@pytest.mark.parametrize("fails", [False, True])
async def test_delete_needs_no_weights(rollout, fails):
    await rollout.restart(is_retrained=True, fails=fails)
    assert await rollout.cache.forget(DIGEST, encoder=rollout.name)
    assert not await rollout.cache.has(DIGEST, encoder=rollout.pinned)


async def test_failed_load_leaves_other_work_alone(rollout):
    await rollout.restart(is_retrained=True, fails=True)
    cache = rollout.cache
    for encoder in ("unnamed", "shelf"):
        await cache.put(DIGEST, features_of(b"a"), encoder=encoder)
        assert (await cache.get(DIGEST, encoder=encoder)).key.encoder.name == encoder
    assert (await cache.get(DIGEST)).key.encoder.name == "unnamed"
    with pytest.raises(Refused, match="encoder: missing"):  # The model would hide this put once it has loaded.
        await cache.put(DIGEST, features_of(b"a"))
    assert len([entry async for entry in cache.entries(encoder=rollout.name)]) == 1
    assert await cache.invalidate(rollout.name, rollout.old.exact_version) == 0
    assert await cache.clear(rollout.name)


async def beside(cluster, identity, spec):
    """Return a function that resolves requests on a board whose `spec` has failed, beside a member with `identity`."""
    node = await boot(cluster, configure(spec, identity, fails=True))
    await cluster.add_peer(node, encoder=FakeEncoder(identity))
    return lambda *request: node.encoder_selector.resolve(FeatureQuery(*request))


@pytest.mark.parametrize("spec", ["module:colors:Colors", "module:colors_v2:Colors"])
async def test_custom_encoder_keeps_its_last_name_and_its_declared_version_still_hits(cluster, spec):
    colors = EncoderIdentity.declared("palette", "1")
    await run_once(cluster, "module:colors:Colors", colors)
    resolve = await beside(cluster, colors, spec)
    assert await resolve("palette", "1") == colors
    with pytest.raises(WeightsUnknown, match=r"ask for the encoder palette@1$"):
        await resolve("palette")


async def test_name_is_released_once_another_model_has_loaded(cluster):
    colors = EncoderIdentity.declared("palette", "1")
    await run_once(cluster, "module:colors:Colors", colors)
    await run_once(cluster, "module:faces:Faces", EncoderIdentity.declared("faces", "1"))
    resolve = await beside(cluster, colors, "module:faces_v2:Faces")
    assert await resolve("palette") == colors


@pytest.mark.parametrize("spec", ["module:colors:Colors", "int8:./shelf", "int8:team/shelf"])
async def test_unrelated_model_never_stands_in(cluster, spec):
    resolve = await beside(cluster, weights(1, "faces"), spec)
    with pytest.raises(WeightsUnknown, match="no weights"):
        await resolve()


@pytest.mark.parametrize(
    ("revision", "is_downloaded", "is_answered"),
    [
        ("", False, True),
        ("", True, False),
        ("@v2", False, False),
        ("@" + "a" * 40, False, True),
        ("@" + "b" * 40, False, False),
    ],
)
async def test_members_commit_serves_only_a_device_without_another(cluster, revision, is_downloaded, is_answered):
    if is_downloaded:
        refs = Path("hub/models--team--shelf/refs")
        refs.mkdir(parents=True)
        (refs / "edgecache-main").write_text("b" * 40)
    theirs = weights(1, "int8:team/shelf", "a" * 40)
    resolve = await beside(cluster, theirs, f"int8:team/shelf{revision}")
    assert await resolve(theirs.name, theirs.version) == theirs
    for name in (None, theirs.name):
        if is_answered:
            assert await resolve(name) == theirs
        else:
            with pytest.raises((WeightsUnknown, UnknownEncoder)):
                await resolve(name)


@pytest.mark.parametrize("is_secondary", [False, True])
async def test_text_search_does_not_turn_to_a_members_weights(cluster, connect, serve, is_secondary):
    old = weights(1, "hf:shelf?output=projected")
    node = await boot(cluster, configure("hf:./shelf?output=projected", old, fails=True), is_secondary=is_secondary)
    refuse_texts(node.encoder)
    member = await cluster.start("member", encoder=FakeEncoder(old))
    cache = await connect(node, member)
    assert (await (await serve(node)).get("/v1/similar?text=milk")).status == 503
    with pytest.raises(Refused, match="no weights"):
        await cache.similar(text="milk")
    assert member.encoder.images == []


async def test_damaged_record_only_makes_requests_wait(cluster):
    old = weights(1, "int8:shelf")
    await run_once(cluster, "int8:./shelf", old)
    path = Path("data/loaded.json")
    records = json.loads(path.read_text())
    records[old.name]["last_loads"][0]["fingerprint"] = "AAAA"
    path.write_text(json.dumps(records))
    resolve = await beside(cluster, old, "int8:./shelf")
    with pytest.raises(WeightsUnknown, match=old.exact_version):
        await resolve(old.name)


async def test_name_that_release_0_9_0_recorded_is_protected(rollout):
    path = Path("data/loaded.json")
    records = json.loads(path.read_text())
    del records[rollout.name]["last_loads"]
    path.write_text(json.dumps({"faces": {}} | records))
    await rollout.restart(is_retrained=True, fails=True)
    for encoder in rollout.named:
        with pytest.raises(Refused, match=rollout.pinned.partition("~")[2]):
            await rollout.cache.get(DIGEST, encoder=encoder)
    assert await rollout.cache.has(DIGEST, encoder=rollout.pinned)
    assert not await rollout.cache.has(DIGEST, encoder="faces")


@pytest.mark.parametrize(
    ("name", "is_protected"), [("palette", True), ("int8:shelf", False), ("dinov2-small?output=pooled", False)]
)
async def test_custom_encoder_inherits_no_built_in_name_from_release_0_9_0(cluster, name, is_protected):
    Path("data/loaded.json").write_text(json.dumps({name: {}}))
    theirs = weights(1, name)
    resolve = await beside(cluster, theirs, "module:colors:Colors")
    if is_protected:
        with pytest.raises(WeightsUnknown):
            await resolve(name)
    else:
        assert await resolve(name) == theirs


async def test_failed_export_keeps_its_name_from_release_0_9_0_and_blocks_no_other(cluster):
    failed, working = weights(1, "hf:shelf", "local+int8"), weights(2, "hf:door", "local+int8")
    path = Path("data/versions.json").absolute()
    Path("data/loaded.json").write_text(json.dumps({"hf:retired": {}, failed.name: {}, working.name: {}}))
    member = await cluster.start("member", secondary=[Model(failed), Model(weights(3, "hf:retired"))])
    for _ in range(3):
        models = configure("onnx:a.onnx", failed, fails=True), configure("onnx:b.onnx", working)
        node = await cluster.add_peer(member, "board", encoder=models[0], secondary=models[1:], versions_path=path)
        models[1].loads.set()
        await node.encoders.local.wait_for_weights(models[1].spec)
        assert await node.encoder_selector.resolve(FeatureQuery(working.name)) == working
        assert await node.encoder_selector.resolve(FeatureQuery("hf:retired")) == weights(3, "hf:retired")
        with pytest.raises(WeightsUnknown):
            await node.encoder_selector.resolve(FeatureQuery(failed.name))
        assert await node.persistence.save_versions()
        await node.leave()


@pytest.mark.parametrize("kind", ["hf", "int8"])
async def test_new_onnx_file_claims_only_the_name_of_a_model_that_it_may_be_an_export_of(cluster, kind):
    old = weights(1, f"{kind}:shelf")
    await run_once(cluster, f"{kind}:./shelf", old)
    resolve = await beside(cluster, old, "onnx:shelf/model.onnx")
    if kind == "int8":
        assert await resolve(old.name) == old
    else:
        with pytest.raises(WeightsUnknown):
            await resolve(old.name)


async def test_custom_encoders_that_are_replaced_together_all_keep_their_names(cluster):
    path = Path("data/versions.json").absolute()
    olds = [EncoderIdentity.declared(name, "1") for name in ("colors", "edges")]
    before = await cluster.start(secondary=list(map(Model, olds)), versions_path=path)
    assert await before.persistence.save_versions()
    models = [configure(f"module:{each.name}2:make", each, fails=True) for each in olds]
    node = await cluster.add_peer(before, secondary=models, versions_path=path)
    for each in olds:
        with pytest.raises(WeightsUnknown):
            await node.encoder_selector.resolve(FeatureQuery(each.name))


async def test_device_with_a_refused_version_does_not_put_under_the_accepted_one(cluster, connect):
    old, new = (EncoderIdentity.declared("colors", version) for version in "12")
    cache = await connect(await cluster.start(encoder=Model(old)), await cluster.start("new", encoder=Model(new)))
    await cache.invalidate("colors", "2")
    with pytest.raises(Refused, match="requested version 1, but 2 is current"):
        await cache.put(DIGEST, features_of(b"a"), encoder="colors")
    assert await cache.put(DIGEST, features_of(b"a"), encoder="colors@2")
    assert (await cache.get(DIGEST, encoder="colors")).key.encoder == new


async def test_missing_directory_keeps_its_name_although_it_looks_like_a_hub_id(cluster):
    old = weights(1, "int8:final")
    Path("shelf/final").mkdir()
    await run_once(cluster, "int8:shelf/final", old)
    Path("shelf/final").rmdir()
    resolve = await beside(cluster, old, "int8:shelf/final")
    with pytest.raises(WeightsUnknown):
        await resolve(old.name, "local")

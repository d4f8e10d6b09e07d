"""Commands in a cluster that has several models and versions."""

from __future__ import annotations

import asyncio
import json
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from edgecache import Client, Refused
from edgecache.cli.admin.doctor import MemberList, check_models
from edgecache.cli.support.command_client import CommandClient
from edgecache.client.client import get_core
from edgecache.client.errors import ModelGone
from edgecache.client.transports.default_encoder import EncoderName
from edgecache.node.validity.versions.refusals import REMEMBER_S
from edgecache.protocol.keys import EncoderIdentity, digest_of

from tests.fakes import OWN, FakeEncoder
from tests.node.secondary_encoders import SECOND, THIRD, broken, refuse_texts

ARRAY = np.ones((4, 8), np.float32)
FUNCTION = "function:my-model"


@pytest.fixture(autouse=True)
def photos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "abc":
        (tmp_path / f"{name}.jpg").write_text(name)


@pytest.fixture
async def cache(run, node):
    async with Client(node.url) as cache:
        yield cache


@pytest.mark.parametrize("command", ["get", "has"])
@pytest.mark.parametrize(("name", "version"), [("products", "1"), (FUNCTION, "2+image"), ("hf:x?output=pooled", "7")])
async def test_miss_names_the_model_that_has_the_image(run, cache, command, name, version):
    await cache.put(digest_of(b"a"), ARRAY, encoder=name, version=version)
    status, _, errors = await run(command, "a.jpg", "b.jpg")
    (hint,) = [line for line in errors.splitlines() if f"cached by {name}@{version}" in line]
    assert (status, hint.startswith("edgecache: a.jpg: ")) == (1, True)
    flags = hint.partition("; use ")[2].replace("'", "").split()
    assert (await run(command, "a.jpg", *flags))[0] == 0


async def test_ambiguous_request_is_answered_with_flags(run, cache):
    for version in "12":
        await cache.put(digest_of(b"a"), ARRAY, encoder="mine", version=version)
    for command in ("get", "put", "similar"):
        status, _, errors = await run(command, "a.jpg", "--encoder", "mine")
        assert (status, "add --version V" in errors, "version=" in errors) == (1, True, False)


async def test_arguments_are_what_they_name(run, tmp_path):
    (tmp_path / "short.gif").write_bytes(b"GIF89a".ljust(32, b"\0"))
    (tmp_path / f"copy {'0' * 64} .jpg").write_text("a")
    await run("put", ".")
    assert (await run("similar", "short.gif"))[0] == 0
    assert (await run("has", f"copy {'0' * 64} .jpg"))[0] == 0
    digest = digest_of(b"a").hex()
    assert len((await run("has", digest, "a.jpg"))[1].splitlines()) == 1  # The output of sha256sum.
    assert len((await run("has", digest, "b.jpg"))[1].splitlines()) == 2


async def test_text_of_any_length_is_a_text(run, cache):
    await run("put", ".")
    among = [digest_of(b"a")]
    for text in [*("x" * length for length in range(15, 20)), "é" * 8 + "x", "0" * 64, "name:left"]:
        assert len(await cache.similar(text=text)) == 3
        assert len(await cache.similar(text=text, among=among)) == 1


@pytest.mark.slow
async def test_text_goes_to_the_only_model_that_reads_it(run, cluster, node):
    refuse_texts(node.encoder)
    await cluster.add_peer(node, encoder=FakeEncoder(SECOND))
    refuse_texts((await cluster.add_peer(node, encoder=FakeEncoder(THIRD))).encoder)
    await run("put", ".", "--encoder", "second")
    status, output, errors = await run("similar", "--text", "a cat")
    assert (status, len(output.splitlines()), errors) == (0, 3, "edgecache: searched the images of second@1\n")
    await cluster.add_peer(node, encoder=FakeEncoder(EncoderIdentity.declared("fourth", "1")))
    await asyncio.sleep(1)  # The node reuses its members' reports for this long.
    status, _, errors = await run("similar", "--text", "a cat")
    assert (status, "fourth@1 and second@1 can: add --encoder NAME" in errors) == (1, True)


async def test_command_ends_when_its_model_has_been_replaced(run, node):
    async with CommandClient(node.url) as command:
        assert (await command.encode(b"a")).key.encoder == OWN
        node.encoder.known = node.encoder._description = FakeEncoder(SECOND).known
        node.versions.registry.set_local(SECOND, (4, 8))
        await run("put", "b.jpg")
        assert (await command.encode(b"a")).key.encoder == OWN
        assert await command.get(digest_of(b"b")) is None
        with pytest.raises(ModelGone, match=r"began with edgecache/tiny@1.*is now second@1"):
            await command.encode(b"b")


@pytest.mark.parametrize(("state", "successor"), [("alive", "second@1"), ("dead", None)])
async def test_model_of_another_member_is_the_successor_unless_a_member_is_away(run, node, state, successor):
    async with CommandClient(node.url) as command:
        real = await command.fleet()
        member = real["members"][0] | {"encoder": "second@1", "encoders": ["second@1"], "encoder_states": []}
        fleet = {"node": {}, "members": [member, member | {"name": "other", "state": state}]}
        command.fleet = AsyncMock(return_value=fleet)
        assert await command._find_successor(EncoderName.from_identity(OWN)) == successor


async def test_model_that_has_just_loaded_is_not_gone(run, node):
    async with CommandClient(node.url) as command:
        fleet = await command.fleet()
        loaded = fleet["members"][0] | {"encoder": None}  # Its state has the identity, which is not registered yet.
        other = loaded | {"name": "other", "encoder": "second@1", "encoder_states": []}
        command.fleet = AsyncMock(return_value={"node": {}, "members": [loaded, other]})
        assert await command._find_successor(EncoderName.from_identity(OWN)) is None
        assert await command._find_successor(EncoderName.from_identity(THIRD)) == "second@1"


async def test_default_of_another_node_is_no_successor_if_the_client_returns_meanwhile(run, node, monkeypatch):
    async with CommandClient(node.url) as command:
        real, urls = await command.fleet(), ["http://other:7600", node.url]
        away = real["members"][0] | {"encoder": None, "encoder_states": [], "state": "dead"}

        async def respond_from_the_other_node():
            urls.reverse()
            return {"node": {"encoder": "second@1"}, "members": [away]}

        command.fleet = respond_from_the_other_node
        with monkeypatch.context() as patch:
            patch.setattr(get_core(command).http, "nodes", Mock(urls=urls))
            assert await command._find_successor(EncoderName.from_identity(OWN)) is None


async def test_clearing_one_version_keeps_the_others_rolling(run, cache):
    async def versions_held():
        return [each for each in "123" if await cache.has(digest_of(b"a"), encoder=FUNCTION, version=each)]

    for version in "12":
        await cache.put(digest_of(b"a"), ARRAY, encoder=FUNCTION, version=f"{version}+image")
    _, output, _ = await run("clear", "--encoder", FUNCTION, "--version", "1", "--yes", "--json")
    assert json.loads(output) == {"encoder": FUNCTION, "version": "1", "forgotten": 1}
    await cache.put(digest_of(b"a"), ARRAY, encoder=FUNCTION, version="3+image")
    assert await versions_held() == ["2", "3"]
    assert await cache.clear(FUNCTION, 2) == 1
    assert await versions_held() == ["3"]


async def test_clearing_a_mistyped_version_fails_and_lists_the_real_ones(run, cache):
    await cache.put(digest_of(b"a"), ARRAY, encoder=FUNCTION, version="1+image")
    status, output, errors = await run("clear", "--encoder", FUNCTION, "--version", "v1", "--yes")
    assert (status, output, f"no features to delete; the cluster knows {FUNCTION}@1" in errors) == (1, "", True)
    assert await cache.clear(FUNCTION, "v1") == 0


async def test_search_without_results_names_the_other_models(run, cache):
    await cache.put(digest_of(b"b"), ARRAY, encoder="products", version="1")
    status, _, errors = await run("similar", "a.jpg")
    assert (status, "for edgecache/tiny@1; the cluster also has products@1" in errors) == (1, True)


async def test_refused_version_shows_in_status_until_its_remedy_is_run(run, cache, node):
    async def put(version):
        await cache.put(digest_of(b"a"), ARRAY, encoder=FUNCTION, version=f"{version}+image")

    await cache.invalidate(FUNCTION, "2")
    _, output, _ = await run("status")
    assert (f"{FUNCTION}: only 2 is accepted" in output, "health    ok" in output) == (True, True)
    remedy = f"edgecache invalidate --encoder {FUNCTION} --version 3"
    with pytest.raises(Refused, match=f"requested version 3, but 2 is current.*{remedy}"):
        await put(3)
    _, output, _ = await run("status")
    assert ("degraded  A version is being refused" in output, remedy in output) == (True, True)
    await run(*remedy.split()[1:])
    await put(3)
    assert "health    ok" in (await run("status"))[1]
    with pytest.raises(Refused):
        await put(2)
    node.versions.table.refusals.advance(asyncio.get_running_loop().time() + REMEMBER_S + 1)
    assert node.status.cluster()["node"]["issues"] == []


async def test_node_whose_own_model_is_invalidated_says_so(run):
    await run("invalidate", "--encoder", OWN.name, "--version", "2", "--now")
    assert "requested version 1, but 2 is current" in (await run("status"))[1]


@pytest.mark.parametrize(
    ("models", "results"),
    [
        ([["a@1"], [], ["a@1"]], [True]),
        ([["a@1"], []], []),
        ([["a@1"], ["b@1"]], [False]),
        ([["a@1"], ["a@1"], ["a@2"]], [False]),
        ([["a@1"], ["b@1", "a@1"]], [None]),
    ],
)
def test_doctor_notices_devices_that_share_no_model(models, results):
    members = [
        {"name": f"n{number}", "encoder": next(iter(names), None), "secondary_encoders": names[1:]}
        for number, names in enumerate(models)
    ]
    assert [check.ok for check in check_models(MemberList(members))] == results


def test_doctor_advises_finishing_an_upgrade():
    members = [{"name": f"n{digit}", "encoder": f"int8:shelf@local~{digit * 8}"} for digit in "112"]
    (check,) = check_models(MemberList(members))
    assert "finish the upgrade" in check.hint


async def test_encode_after_a_lookup_counts_as_encoded_rather_than_missed(cache):
    await cache.encode_many([b"small", bytes(100_000)])
    lookups = (await cache.fleet())["totals"]["lookups"]
    assert (lookups["encoder"], lookups["miss"]) == (2, 0)


async def test_search_that_a_member_missed_fails_with_its_results(run, cluster, node):
    await run("put", ".")
    await cluster.add_dead_peer(node)
    status, output, errors = await run("similar", "a.jpg")
    assert (status, len(output.splitlines()), "may be incomplete" in errors) == (1, 2, True)
    assert "--partial" in errors
    status, accepted, errors = await run("similar", "a.jpg", "--partial")
    assert (status, accepted, "may be incomplete" in errors, "--partial" in errors) == (0, output, True, False)
    assert (await run("similar", "a.jpg", "--partial", "--camera", "none"))[0] == 1


async def test_status_of_a_node_without_an_encoder_shows_that_of_its_server(run, cluster, serve):
    camera = await cluster.add_peer(await cluster.start("server", encoder=broken()), "camera", encoder=None)
    await serve(camera)
    assert "degraded  The encoder has failed on server" in (await run("status", "--url", camera.url))[1]

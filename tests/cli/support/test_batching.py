"""`rm`, `has` and `get` send lists as batches, and report each digest as a single request would."""

import json

import numpy as np
import pytest
from edgecache.cli.support import batch_requests
from edgecache.client.client import get_core
from edgecache.client.transports.http import HttpTransport

from tests.cluster import wait_until
from tests.node.tiers.cloud.helpers import cloud, packed
from tests.node.tiers.cloud.helpers import payload as library_entry
from tests.spies import watch

MINE = {"encoder": "mine", "version": "1"}
FLAGS = "--encoder", "mine", "--version", "1"
DIGESTS = [f"{number:04x}" * 16 for number in range(1, 301)]
HELD = DIGESTS[::7]


async def store(connect, node):
    cache = await connect(node, **MINE)
    assert all(await cache.put_many(((digest, np.ones((1, 4), np.float32)) for digest in HELD), fill=True))
    return cache


def paths_of(requests):
    return [call.args[2] for call in requests.call_args_list if call.args[2].startswith("/v1/features")]


async def select(run, field, *arguments):
    """Return the digests whose `field` is true, after checking that the others were plain misses."""
    status, output, _ = await run(*arguments, "--json", *DIGESTS)
    rows = json.loads(output)
    assert (status, [row["asked"] for row in rows]) == (1, DIGESTS)
    assert not any("recorded" in row for row in rows)
    return [row["asked"] for row in rows if row[field]]


@pytest.mark.parametrize("flags", [(), FLAGS])
async def test_rm_reports_each_digest_of_a_batch(run, cluster, node, connect, monkeypatch, flags):
    cache = await store(connect, await cluster.add_peer(node, replicas=1))
    await cache.put(kept := "ee" * 32, np.ones((1, 4), np.float32))
    requests = watch(monkeypatch, HttpTransport, "request")
    assert await select(run, "forgotten", "rm", *flags) == HELD
    assert paths_of(requests) == ["/v1/features:batchDelete"] * 2
    assert list(await cache.get_many([*DIGESTS, kept])) == [kept]


@pytest.mark.parametrize("flags", [(), FLAGS])
async def test_rm_reports_what_only_the_cloud_holds(run, cluster, connect, serve, flags):
    async with cloud() as (tier, _):
        node = await cluster.start("uploader", cloud=tier)
        cache = await store(connect, node)
        await wait_until(lambda: tier.writer.uploads == len(HELD))
        for payload in list(node.store.memory):
            node.store.memory.remove(payload.key.packed)
        url = "--url", str((await serve(node)).make_url("/")).rstrip("/")
        assert await select(run, "found", "has", *url, *FLAGS) == HELD
        assert await select(run, "forgotten", "rm", *url, *flags) == HELD
        assert not await cache.get_many(DIGESTS)


async def test_rm_says_that_the_entry_of_a_library_is_only_hidden(run, cluster, connect, serve):
    async with cloud() as (tier, objects):
        node, entry = await cluster.start("reader", cloud=tier), library_entry(1)
        await packed(objects, entry)
        await store(connect, node)
        url, digest = str((await serve(node)).make_url("/")).rstrip("/"), entry.key.digest.hex()
        status, output, errors = await run("rm", "--url", url, digest, HELD[0])
        assert (status, output) == (0, f"{digest}  hidden\n{HELD[0]}  forgotten\n")
        assert "a feature library keeps its bytes" in errors
        assert await tier.get(entry.key.packed) is None


async def test_rm_records_the_delete_for_a_member_that_does_not_respond(run, cluster, node, connect):
    await store(connect, node)
    with cluster.refusing_connections(await cluster.add_peer(node)):
        status, output, _ = await run("rm", *DIGESTS[:2])
    assert (status, output) == (0, f"{DIGESTS[0]}  forgotten\n{DIGESTS[1]}  recorded\n")


async def test_has_locates_a_list_in_batches(run, cluster, node, connect, monkeypatch):
    peer = await cluster.start("kitchen")
    await store(connect, peer)
    await cluster.join(node, peer)
    singles = watch(monkeypatch, node.reads, "locate")
    assert await select(run, "found", "has", *FLAGS) == HELD
    assert not singles.called


@pytest.mark.parametrize("command", ["has", "get"])
async def test_misses_are_looked_up_under_other_models_in_batches(run, node, connect, monkeypatch, command):
    await store(connect, node)
    singles = watch(monkeypatch, node.reads, "locate")
    errors = (await run(command, *DIGESTS[:40]))[2]
    assert [line.split()[1].rstrip(":") for line in errors.splitlines() if "cached by mine@1" in line] == HELD[:6]
    assert not singles.called


async def test_has_never_takes_silence_for_a_miss(cluster, node, connect):
    cache = await store(connect, node)
    digests = list(map(bytes.fromhex, DIGESTS[:2]))
    with cluster.refusing_connections(await cluster.add_peer(node)):
        assert list(await batch_requests.locate_batch(get_core(cache), digests)) == digests[:1]

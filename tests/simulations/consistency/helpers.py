"""Shorthands for tests that write numbered values."""

import asyncio

from edgecache.node.validity.write_order import OrderedWrite
from edgecache.simulations.consistency.checker import numbered_key, numbered_payload, value_of


async def put(node, key, value, **options):
    return await node.writes.put(numbered_payload(numbered_key(key), value), **options)


async def get(node, key):
    found = await node.lookup.get(numbered_key(key))
    return None if found is None else value_of(found.payload)


async def delete(node, *keys):
    return await node.writes.delete([numbered_key(key).digest for key in keys])


async def values(cluster, key):
    """Return the distinct results of reading `key` on every running node, which also caches it there."""
    return {await get(node, key) for index, node in enumerate(cluster.nodes) if cluster.is_running(index)}


async def put_everywhere(cluster, *keys):
    for key in keys:
        await put(cluster.nodes[0], key, key)
        assert await values(cluster, key) == {key}
    await asyncio.sleep(5)


def files_with(fleet, value):
    return [name for name, content in fleet.files() if b"value=%010d" % value in content]


def is_in_bucket(fleet, value):
    return any(name in fleet.bucket.objects for name in files_with(fleet, value))


def apply_put(node, payload):
    """Deliver a stamped payload to `node` as a peer's first put."""
    return node.local_writer.apply_put([payload], OrderedWrite([payload.key.packed], payload.stamp, 0))

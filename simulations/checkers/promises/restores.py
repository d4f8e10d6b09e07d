"""Imports puts into an empty cluster, and uploads their images to devices whose model is faster than their peers.

An upload that starts after the import must get the put. One that overlaps the import may get the model's value, but
the puts must remain.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter

from ....protocol.fences import STAMPS_PER_S
from ....protocol.listing import join_frames
from ....protocol.payload import EntryVersion
from ...machines import virtual_time
from ...machines.links import parse_link
from ...world import InvariantViolation
from ..consistency.fleet import Fleet
from ..consistency.numbered import (
    NumberedEncoder,
    numbered_image,
    numbered_key,
    numbered_payload,
    pack_exactly,
    value_of,
)
from ..consistency.reading import read_one
from .site import MODEL

DEVICES_MIN, DEVICES_MAX = 3, 5
PUTS, OVERLAPPED = 30, 10
COMPUTED = 1000  # A put's value is its number, and the model's is this much higher.
SETTLE_S = 15.0


def check_restore(seed: int) -> dict[str, int]:
    """Run one import, and count the checks. Raises `InvariantViolation` if the model has overruled a put."""
    return virtual_time.run(_run(seed))


async def _run(seed: int) -> dict[str, int]:
    rng = random.Random(f"{seed}:restores")
    size = rng.randint(DEVICES_MIN, DEVICES_MAX)
    link = parse_link(f"lan:delay_ms={rng.choice([5, 20, 40])}")
    encode_s = rng.choice([0.005, 0.06, 0.5])
    fleet = Fleet(
        size,
        seed=seed,
        link=lambda index: link,
        encoder=lambda index: NumberedEncoder(MODEL, encode_s),
        pack=lambda index: pack_exactly,
    )
    nodes, keys = fleet.cluster.nodes, [numbered_key(number, MODEL) for number in range(PUTS)]
    events: Counter[str] = Counter()

    async def upload(number: int, delay_s: float) -> int:
        await asyncio.sleep(delay_s)
        found = await rng.choice(nodes).lookup.find_and_count(keys[number], numbered_image(COMPUTED + number))
        assert found is not None
        return value_of(found.payload)

    def check(number: int, value: int | None, request: str) -> None:
        events["check of an imported put"] += 1
        if value != number:
            raise InvariantViolation(f"retention: {request} got {value} for the imported put {number} (seed {seed})")

    async with fleet.cluster:
        await asyncio.sleep(SETTLE_S)
        exported = nodes[0].writes.clock() - 3600 * STAMPS_PER_S
        version = EntryVersion(exported - STAMPS_PER_S, 0)
        puts = [numbered_payload(key, number) for number, key in enumerate(keys)]
        body = join_frames(put.with_entry_version(version, is_put=True).data for put in puts)
        uploads = asyncio.gather(*(upload(number, rng.uniform(0, 0.3)) for number in range(OVERLAPPED)))
        await asyncio.sleep(rng.uniform(0, 0.2))
        await rng.choice(nodes).imports.store(body, exported)
        wait_s = rng.choice([0.0, SETTLE_S])
        later = range(OVERLAPPED, PUTS)
        for number, value in zip(later, await asyncio.gather(*(upload(each, wait_s) for each in later)), strict=True):
            check(number, value, "an upload")
        await uploads
        await asyncio.sleep(SETTLE_S)
        for node in nodes:
            for number, key in enumerate(keys):
                found = await read_one(node, key)
                check(number, None if found is None else value_of(found.payload), f"a get on {node.name}")
    return dict(events)

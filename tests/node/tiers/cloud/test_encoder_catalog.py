"""Encoders are found without their descriptions, and uploads restore those."""

import asyncio

from edgecache.common.objectstore import names
from edgecache.node.tiers.cloud import encoder_catalog
from edgecache.node.tiers.cloud.encoder_catalog import RECHECK_S
from edgecache.simulations.machines.virtual_time import in_virtual_time

from .helpers import DECLARED, ENCODER, cloud, packed, payload, store, versions


@in_virtual_time
async def test_only_an_upload_rechecks_a_description_and_at_most_every_five_minutes():
    async with cloud() as (tier, objects):
        objects.delay_s = 0.01
        await asyncio.gather(*(tier.upload_fill(payload(image)) for image in range(4)))
        objects.held.clear()
        await asyncio.sleep(RECHECK_S - 1)
        await tier.upload_fill(payload(4))
        await asyncio.sleep(10 * RECHECK_S)
        assert objects.count("size", names.ENCODERS) == 1
        await tier.upload_fill(payload(5))
        assert await tier.encoders() == [ENCODER]


@in_virtual_time
async def test_identity_comes_from_an_intact_payload_or_a_pack():
    async with cloud() as (tier, objects):
        await packed(objects, payload(1, DECLARED))
        await store(objects, payload(1))
        for number, content in enumerate([bytes(500), payload(1, *versions(1)).data]):
            await objects.put(names.feature_name(number.to_bytes(32, "big") + ENCODER.digest), content)
        await objects.put("features/notes/readme", b"not ours")
        assert set(await tier.stored_encoders()) == {ENCODER, DECLARED}


@in_virtual_time
async def test_bounds_hide_no_stored_encoder(monkeypatch):
    for bound in "ENCODERS_MAX", "DESCRIPTIONS_MAX":
        monkeypatch.setattr(encoder_catalog, bound, 2)
    async with cloud() as (tier, objects):
        for encoder in versions(20):
            await tier.upload_fill(payload(1, encoder))
        assert (objects.count("put", names.ENCODERS), len(await tier.encoders())) == (20, 2)
        assert set(await tier.stored_encoders()) == set(versions(20))

"""What a put keeps of the caller's values, on every route, and when it needs an encoder's name."""

import io

import numpy as np
import pytest
import safetensors.numpy
from edgecache import Refused
from edgecache.node.encoders.standby import StandbyEncoder
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import EncoderIdentity

from tests.fakes import OWN, FakeEncoder

from ..helpers import ARRAY, DIGEST, MINE, PHOTO

FEATURES = np.random.default_rng(0).standard_normal((4, 128), np.float32)
BOX = np.array([[412, 233, 1650, 980, 0.93, 17]])
IDS = np.random.default_rng(0).integers(-(2**24), 2**24, (2, 256))
NOT_FEATURES = {
    "float64 box": BOX,
    "float16 box": BOX.astype(np.float16),
    "127 columns": FEATURES[:, :127].copy(),
    "int64": IDS,
    "limits": np.array([[2**24, -(2**24), 1] * 50], np.int32),
    "uint16": IDS.astype(np.uint16),
    "uint8": IDS.astype(np.uint8),
    "bool": IDS > 0,
}
URL = f"/v1/features/{DIGEST.hex()}"


def npy(array):
    file = io.BytesIO()
    np.save(file, array)
    return file.getvalue()


FORMATS = {"npy": npy, "safetensors": lambda array: safetensors.numpy.save({"features": array})}


@pytest.fixture
async def cache(connect, node):
    return await connect(node, **MINE)


@pytest.fixture(params=["put", "put_many", "encode", "npy", "safetensors", "command npy", "command safetensors"])
async def store(request, cache, client, run, tmp_path):
    """Provide `await store(array)`, which uses one route and returns the text of its error, if any."""

    async def store(array):
        route, *_, kind = request.param.split() * 2
        if route in FORMATS:
            response = await client.put(URL, params=MINE, data=FORMATS[kind](array))
            return None if response.status == 201 else await response.text()
        if route == "command":
            (tmp_path / "array").write_bytes(FORMATS[kind](array))
            name = "--encoder", MINE["encoder"], "--version", MINE["version"]
            status, _, errors = await run("put", "--features", tmp_path / "array", *name, DIGEST.hex())
            return errors if status else None
        if route == "put_many":
            (result,) = await cache.put_many({DIGEST: array})
            return None if result == 1 else str(result)
        try:
            await (cache.put(DIGEST, array) if route == "put" else cache.encode(PHOTO, encode=lambda image: array))
        except InvalidValue as error:
            return str(error)
        return None

    return store


async def test_only_what_can_be_features_is_quantized(store, cache):
    for name, array in NOT_FEATURES.items():
        assert await store(array) is None
        np.testing.assert_array_equal((await cache.get(DIGEST)).array, array.astype(np.float32), name)
        await cache.forget(DIGEST)
    assert await store(FEATURES) is None
    assert (await cache.get(DIGEST)).codec == "int8"
    await cache.forget(DIGEST)
    for array in np.array([2**24 + 1]), np.array([-(2**63)]), np.array([2**64 - 1], np.uint64):
        assert "do not fit float32" in await store(array)
    assert await cache.get(DIGEST) is None


@pytest.mark.parametrize("route", ["encode", "http"])
@pytest.mark.parametrize(
    ("array", "min_fidelity", "codec"),
    [(FEATURES[:, :64], 0.99, "int8"), (FEATURES, 0.999999, "float16"), (IDS, 0.99, "float32")],
)
async def test_min_fidelity_chooses_the_format_except_for_integers(cache, client, route, array, min_fidelity, codec):
    if route == "encode":
        await cache.encode(PHOTO, encode=lambda image: array, min_fidelity=min_fidelity)
    else:
        await client.put(URL, params=MINE | {"min_fidelity": str(min_fidelity)}, data=npy(array))
    assert (await cache.get(DIGEST, min_fidelity=min_fidelity)).codec == codec


@pytest.mark.parametrize("array", [IDS, IDS.astype(">i4").T, IDS.astype(np.uint16)], ids=["int64", "strided", "uint16"])
async def test_integers_are_the_same_in_a_miss_a_hit_and_a_copy(cache, array):
    miss = await cache.encode(PHOTO, encode=lambda image: array)
    hit = await cache.get(DIGEST)
    await cache.put("name:miss", miss)
    await cache.put("name:hit", hit)
    for features in miss, hit, await cache.get("name:miss"), await cache.get("name:hit"):
        assert (features.dtype, features.array.dtype, features.fidelity) == ("float32", np.float32, 1.0)
        np.testing.assert_array_equal(features.array, array)


@pytest.mark.parametrize("model", [OWN, EncoderIdentity.declared("custom", "1")], ids=str)
@pytest.mark.parametrize("is_own", [True, False])
async def test_unnamed_put_is_refused_once_a_member_runs_a_model(cluster, connect, bare_node, model, is_own):
    plain = await connect(bare_node)
    for _ in range(2):  # The second put finds the encoder in the node's cache.
        assert await plain.put("name:earlier", ARRAY) == 1
    member = await cluster.add_peer(bare_node, encoder=FakeEncoder(model))
    cache = await connect(member) if is_own else plain
    for options in {}, {"version": "1"}, {"fill": True}, {"durable": True}:
        with pytest.raises(Refused, match="add encoder=NAME") as refusal:
            await cache.put(DIGEST, ARRAY, **options)
        assert refusal.value.status == 400
    results = await cache.put_many({DIGEST: ARRAY, "name:a": ARRAY, "name:b": ARRAY})
    assert [result.status for result in results] == [400] * 3
    assert await cache.get(DIGEST) is None
    assert await cache.get("name:earlier") is not None
    assert await cache.put(DIGEST, ARRAY, encoder="unnamed") == 2  # This is how a stream stores its record.


async def test_unnamed_put_works_beside_other_names_and_a_model_on_standby(cluster, connect):
    cache = await connect(await cluster.start(encoder=StandbyEncoder(FakeEncoder(OWN))))
    await cache.put("name:other", ARRAY, **MINE)
    await cache.put("name:other", ARRAY, encoder="function:mine", version="1+image")
    assert await cache.put(DIGEST, ARRAY) == 1
    np.testing.assert_array_equal((await cache.get(DIGEST)).array, ARRAY)

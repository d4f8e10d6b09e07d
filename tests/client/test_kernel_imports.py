"""Importing the kernels asks Linux for AMX, after which it refuses small signal stacks to the whole process."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

PHOTO = Path(__file__).parents[2] / "docs" / "photos" / "coffee.jpg"
PROGRAM = """
import asyncio, pathlib, sys
import edgecache, numpy, PIL.Image, torch

def report(step):
    modules = {"edgecache.encoder.native.kernels", "edgecache.encoder.native._vit"}
    print(step, not modules.isdisjoint(sys.modules))

path = pathlib.Path(sys.argv[1])
picture = PIL.Image.open(path).resize((32, 32))
images = [path, path.read_bytes(), picture, numpy.asarray(picture)]

async def use_client():
    async with edgecache.Client() as cache:
        for image in images:
            await cache.encode(image)

asyncio.run(use_client())
report("Client")

with edgecache.SyncClient() as cache:
    for image in images:
        features = cache.encode(image)
    assert cache.similar(picture)
    cache.put("name:cup", features.array, encoder="mine", version="1")
    assert cache.get("name:cup", encoder="mine", version="1") is not None
report("SyncClient")

embed = edgecache.cached(lambda image: numpy.ones(3), name="function", version="1")
for image in images:
    embed(image)
assert edgecache.cache_info(embed).misses
report("function")

torch.set_grad_enabled(False)
pixels = torch.ones(1, 3, 8, 8)
model = edgecache.cached(torch.nn.Conv2d(3, 4, 3).eval())
model(pixels)
model(pixels)
assert edgecache.cache_info(model).misses
report("module")

edgecache.cached(torch.nn.Conv2d(3, 4, 3).eval(), runtime="native")(pixels)
report("native")
"""


@pytest.mark.slow
async def test_program_imports_the_kernels_only_for_the_native_runtime(cluster, serve):
    server = await serve(await cluster.start("a"))
    environment = os.environ | {"EDGECACHE_URL": str(server.make_url("/"))}
    command = [sys.executable, "-c", PROGRAM, PHOTO]  # A fork would inherit its server's modules.
    output = await asyncio.to_thread(subprocess.check_output, command, env=environment, text=True)
    assert output.splitlines() == ["Client False", "SyncClient False", "function False", "module False", "native True"]

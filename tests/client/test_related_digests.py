"""`forget` of a path erases what `rm` of that file does."""

import numpy as np
import pytest
from edgecache.client.call_keys.legacy_keys import hash_legacy_calls_of_file
from edgecache.client.images.snapshot import hash_pixels
from edgecache.protocol.keys import digest_of
from PIL import Image


@pytest.mark.parametrize("interface", ["forget", "rm"])
async def test_results_of_the_decoded_file_are_deleted_too(node, connect, run, tmp_path, interface):
    cache, path, pixels = await connect(node), tmp_path / "a.png", np.full((4, 4, 3), 7, np.uint8)
    Image.fromarray(pixels).save(path)
    for digest in (digest_of(path.read_bytes()), hash_pixels(pixels), "5" * 64):
        await cache.put(digest, [1.0, 2.0], encoder="function:f@1+image")
    await cache.put(hash_legacy_calls_of_file(str(path))[0], [1.0, 2.0], encoder="function:f@1")
    assert await cache.forget(path) if interface == "forget" else (await run("rm", path))[0] == 0
    assert [entry.digest async for entry in cache.entries()] == ["sha256:" + "5" * 64]

"""`forget` of a path erases what `rm` of that file does."""

import numpy as np
import pillow_heif
import pytest
from edgecache.client.call_keys import image_arguments
from edgecache.client.call_keys.legacy_keys import hash_legacy_calls_of_file
from edgecache.client.images.snapshot import hash_pixels, take_snapshot
from edgecache.node.validity.versions.version_store import VersionStore
from edgecache.protocol.keys import digest_of
from edgecache.protocol.links import PIXELS_ENCODER
from edgecache.protocol.pixel_uploads import is_pixel_upload
from PIL import Image

from tests.spies import watch


@pytest.mark.parametrize("interface", ["forget", "rm"])
async def test_results_of_the_decoded_file_are_deleted_too(node, connect, run, tmp_path, interface):
    cache, path, pixels = await connect(node), tmp_path / "a.png", np.full((4, 4, 3), 7, np.uint8)
    Image.fromarray(pixels).save(path)
    for digest in (digest_of(path.read_bytes()), hash_pixels(pixels), "5" * 64):
        await cache.put(digest, [1.0, 2.0], encoder="function:f@1+image")
    await cache.put(hash_legacy_calls_of_file(str(path))[0], [1.0, 2.0], encoder="function:f@1")
    assert await cache.forget(path) if interface == "forget" else (await run("rm", path))[0] == 0
    assert [entry.digest async for entry in cache.entries()] == ["sha256:" + "5" * 64]


def save_photo(path, mode="RGB", orientation=1):
    exif = Image.Exif()
    exif[0x0112] = orientation
    Image.fromarray(np.arange(96, dtype=np.uint8).reshape(4, 8, 3)).convert(mode).save(path, exif=exif)
    return path


def embed(image):
    return np.ones((1, 4), np.float32)


@pytest.mark.parametrize("options", [{}, {"encode": embed, "encoder": "mine", "version": "1"}])
@pytest.mark.parametrize(
    ("name", "mode", "orientation"), [("a.jpg", "RGB", 1), ("a.jpg", "L", 6), ("a.png", "RGBA", 3)]
)
async def test_rm_erases_the_pixels_that_another_member_has_received(
    cluster, node, connect, run, tmp_path, options, name, mode, orientation
):
    cache, path = await connect(await cluster.add_peer(node)), save_photo(tmp_path / name, mode, orientation)
    with Image.open(path) as image:
        await cache.encode(image, **options)
    kept = await cache.encode(Image.new("RGB", (4, 4)), **options)
    assert await run("rm", path) == (0, f"{path}  forgotten\n", "")
    assert [entry.digest async for entry in cache.entries()] == [f"sha256:{kept.key.digest.hex()}"]


async def test_rm_decodes_nothing_if_the_cluster_has_only_received_files(run, tmp_path, monkeypatch):
    decode, path = watch(monkeypatch, image_arguments, "hash_decoded_file"), save_photo(tmp_path / "a.bmp")
    assert [(await run(command, path))[0] for command in ("put", "rm")] == [0, 0]
    assert not decode.called


async def test_pixels_are_remembered_after_a_restart_and_an_import(cluster, node, connect, serve, run, tmp_path):
    await (await connect(node)).encode(Image.new("RGB", (4, 4)))
    await run("export", tmp_path / "backup")
    await VersionStore(tmp_path / "versions.json").save(node.versions)
    restarted, restored = [await cluster.start(name, encoder=None, cluster=name) for name in "ab"]
    VersionStore(tmp_path / "versions.json").restore(restarted.versions)
    await serve(restored)
    await run("import", tmp_path / "backup", "--url", restored.url)
    for each in restarted, restored:
        await each.encoders.retire_unused()
        assert PIXELS_ENCODER in each.versions.registry.known()


@pytest.mark.parametrize("mode", ["RGB", "RGBA", "L", "P", "1", "I;16", "F", "CMYK"])
async def test_node_recognizes_every_kind_of_pixels(mode):
    assert is_pixel_upload((await take_snapshot(Image.new(mode, (3, 10)), for_node=True)).file.to_bytes())


async def test_pixels_of_a_heic_file_are_found_without_registering_its_opener(tmp_path):
    pillow_heif.from_pillow(Image.new("RGB", (64, 64), "red")).save(path := tmp_path / "a.heic")
    with pillow_heif.HeifImageFile(path) as image:
        assert (await take_snapshot(image, for_node=True)).digest in image_arguments.hash_decoded_file(str(path))

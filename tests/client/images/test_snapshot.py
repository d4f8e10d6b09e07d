"""Tests image snapshots: the digest, the uploaded file and the value passed to the user's encoder."""

from __future__ import annotations

import asyncio
import io
import os
from array import ArrayType
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from edgecache.client.call_keys.image_arguments import identify_object
from edgecache.client.images.pixel_files import encode_bmp
from edgecache.client.images.snapshot import ImageSnapshot, take_snapshot
from edgecache.client.video.frame_reuse.thumbnails import make_thumbnail
from edgecache.protocol.errors import InvalidValue
from numpy.typing import NDArray

from tests.system.nodes import photo
from tests.tables import for_each

LARGE = (700, 700)  # Too large to hash inline, so taking the snapshot yields to the event loop.


def pixels(*shape: int, kind: Any = np.uint8) -> NDArray[Any]:
    return np.random.default_rng(sum(shape)).integers(0, 120, shape).astype(kind)


async def digest(image: Any, *, for_node: bool = False) -> bytes:
    return (await take_snapshot(image, for_node=for_node)).digest


async def encoder_input(image: ImageSnapshot) -> Any:
    """Return the value that an `encode=` function receives."""
    return await apply_encoder(image, lambda value: value)


async def apply_encoder(image: ImageSnapshot, encode: Callable[[Any], Any]) -> Any:
    """Call `encode` on the snapshot in a thread and return its result."""

    async def run_in_thread(value: Any) -> Any:
        return await asyncio.to_thread(encode, value)

    return await image.encode_with(run_in_thread)


# -- files ------------------------------------------------------------------------------------------------------------


async def test_file_bytes_are_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "photo.jpg"
    path.write_bytes(b"any bytes")
    for image in (b"any bytes", bytearray(b"any bytes"), memoryview(b"any bytes"), path, str(path)):
        for for_node in (True, False):
            snapshot = await take_snapshot(image, for_node=for_node)
            assert (snapshot.digest, snapshot.file.to_bytes()) == (sha256(b"any bytes").digest(), b"any bytes")
            assert type(await encoder_input(snapshot)) is type(image)
            assert await encoder_input(snapshot) == image


def overwrite_file(path: Path) -> None:
    path.write_bytes(b"frame 2")


def replace_file(path: Path) -> None:
    (path.parent / "next").write_bytes(b"frame 2")
    os.replace(path.parent / "next", path)


@pytest.mark.parametrize("kind", [Path, str])
@pytest.mark.parametrize("change", [overwrite_file, replace_file, Path.unlink])
@pytest.mark.parametrize("is_before_read", [True, False])
async def test_modified_file_is_encoded_as_it_was_hashed(
    tmp_path: Path, kind: Callable[[Path], Any], change: Callable[[Path], None], is_before_read: bool
) -> None:
    path = tmp_path / "latest.jpg"
    path.write_bytes(b"frame 1")
    snapshot = await take_snapshot(kind(path), for_node=False)
    inputs: list[Any] = []

    def encode(image: Any) -> bytes:
        inputs.append(image)
        if is_before_read and len(inputs) == 1:
            change(path)
        data = Path(image).read_bytes()
        if not is_before_read and len(inputs) == 1:
            change(path)
        return data

    assert await apply_encoder(snapshot, encode) == b"frame 1"
    assert [(type(image), Path(image).name) for image in inputs] == 2 * [(type(kind(path)), "latest.jpg")]
    assert not Path(inputs[1]).parent.exists()


async def test_briefly_replaced_file_is_detected(tmp_path: Path) -> None:
    path = tmp_path / "latest.jpg"
    path.write_bytes(b"frame 1")
    snapshot = await take_snapshot(path, for_node=False)
    clock = tmp_path / "clock"
    while clock.write_bytes(b"") or clock.stat().st_ctime_ns == path.stat().st_ctime_ns:
        pass  # Takes at most 4 ms. Writes within one tick of the file system's clock share a timestamp.

    def encode(image: Path) -> bytes:
        path.write_bytes(b"frame 2")
        data = image.read_bytes()
        path.write_bytes(b"frame 1")
        return data

    assert await apply_encoder(snapshot, encode) == b"frame 1"


async def test_unchanged_file_is_encoded_once_in_place(tmp_path: Path) -> None:
    path = tmp_path / "photo.jpg"
    path.write_bytes(b"any bytes")
    snapshot, calls = await take_snapshot(path, for_node=False), []

    async def fail(image: Any) -> None:
        calls.append(image)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await snapshot.encode_with(fail)
    assert calls == [path]


async def test_pipe_is_encoded_from_a_copy(tmp_path: Path) -> None:
    os.mkfifo(path := tmp_path / "frames")
    writer = asyncio.create_task(asyncio.to_thread(path.write_bytes, b"a frame"))
    snapshot = await take_snapshot(path, for_node=False)
    await writer

    assert await apply_encoder(snapshot, Path.read_bytes) == b"a frame"


async def test_unreadable_file_raises_os_error(tmp_path: Path) -> None:
    for path in (tmp_path / "missing.jpg", tmp_path):
        with pytest.raises(OSError, match=str(path)):
            await take_snapshot(path, for_node=False)
    with pytest.raises(InvalidValue, match="null byte"):
        await take_snapshot("a\0b", for_node=False)


# -- pixels -----------------------------------------------------------------------------------------------------------


async def test_pillow_image_and_its_array_share_a_digest() -> None:
    image = pytest.importorskip("PIL.Image", reason="Pillow is not installed")
    for array in (
        pixels(6, 5, 3),
        pixels(6, 5, 4),
        pixels(6, 5),
        *(pixels(6, 5, kind=kind) for kind in ("u2", "i4", "f4")),
    ):
        for for_node in (True, False):
            assert await digest(array, for_node=for_node) == await digest(image.fromarray(array), for_node=for_node)
    assert await digest(pixels(6, 5, 3)) == sha256(encode_bmp(pixels(6, 5, 3))).digest()


@pytest.mark.parametrize(
    ("shape", "kind"),
    [((6, 5, 3), "u1"), ((6, 5), "u2"), ((6, 5), "f4"), ((6, 5, 3), "f4"), ((4, 6, 5, 3), "u1"), ((7,), "f8")],
)
async def test_memory_layout_does_not_affect_the_digest(shape: tuple[int, ...], kind: str) -> None:
    array = pixels(*shape, kind=kind)
    expected = await digest(array)
    wide = np.zeros((2 * shape[0], *shape[1:]), kind)
    wide[::2] = array
    read_only = array.copy()
    read_only.flags.writeable = False
    for same in (
        array.astype(f">{kind}"), np.asfortranarray(array), array[::-1].copy()[::-1], wide[::2], read_only,
        np.ma.masked_array(array), np.ma.masked_array(array, np.zeros(shape, bool)), array.data,
    ):  # fmt: skip
        snapshot = await take_snapshot(same, for_node=False)
        assert snapshot.digest == expected
        assert type(await encoder_input(snapshot)) is type(same)
        assert np.array_equal(np.asarray(await encoder_input(snapshot)), array)


async def test_different_arrays_have_different_digests() -> None:
    flat = np.arange(2 * 3 * 4 * 3, dtype=np.uint8)
    shapes = [(72,), (2, 36), (36, 2), (24, 3), (6, 4, 3), (4, 6, 3), (2, 3, 4, 3), (6, 3, 4), (3, 6, 4), (24, 3, 1)]
    arrays: list[NDArray[Any]] = [flat.reshape(shape) for shape in shapes]
    arrays += [arrays[4].view(np.int8), arrays[4].astype("f4"), arrays[4].astype("u2"), arrays[4] > 0, arrays[4] + 1]
    for kind in ("?", "u1", "i1", "u2", "i2", "i4", "u4", "f4", "i8"):
        arrays += [np.full((4, 6), value, kind) for value in (0, 1)]
    assert len({await digest(array) for array in arrays}) == len(arrays)


async def test_point_array_may_exceed_the_image_height_limit() -> None:
    points = pixels(70_000, 3, kind="f4")
    assert await digest(points) != await digest(points[::-1])


@pytest.mark.parametrize(
    "factory",
    [
        lambda: pixels(*LARGE, 3),
        lambda: pixels(*LARGE, 3, kind="f4"),
        lambda: pixels(*LARGE, kind="u4"),
        lambda: bytearray(pixels(3 * LARGE[0], LARGE[1])),
        lambda: pixels(*LARGE, 3).data,
    ],
)
async def test_buffer_reuse_during_hashing_does_not_affect_the_snapshot(factory: Callable[[], Any]) -> None:
    frame = factory()
    before, expected = bytes(frame), await digest(frame)
    in_flight = asyncio.create_task(take_snapshot(frame, for_node=False))
    await asyncio.sleep(0)
    np.asarray(frame)[:] = 255
    snapshot = await in_flight
    assert snapshot.digest == expected != await digest(frame)
    assert bytes(await encoder_input(snapshot)) == before


class Upload:
    """A stand-in for FastAPI's `UploadFile`."""

    async def read(self, size: int = -1) -> bytes:
        return b"a photo"


async def test_file_object_is_treated_as_its_bytes(tmp_path: Path) -> None:
    (tmp_path / "photo.jpg").write_bytes(b"a photo")
    with open(tmp_path / "photo.jpg", "rb") as file:  # noqa: ASYNC230
        file.read(3)  # The caller may have read the magic number already.
        for image in (file, io.BytesIO(b"a photo"), Upload()):
            snapshot = await take_snapshot(image, for_node=True)
            assert (snapshot.digest, snapshot.is_pixels) == (sha256(b"a photo").digest(), False)
    with pytest.raises(InvalidValue, match="an open file"):
        await take_snapshot(io.StringIO("a photo"), for_node=True)  # type: ignore[arg-type]


async def test_pillow_image_reuse_does_not_affect_the_snapshot() -> None:
    image = pytest.importorskip("PIL.Image", reason="Pillow is not installed")
    buffer = pixels(*LARGE, 4)
    for frame in (image.fromarray(buffer), image.frombuffer("RGBA", LARGE, buffer, "raw", "RGBA", 0, 1)):
        before, expected = frame.tobytes(), await digest(frame)
        in_flight = asyncio.create_task(take_snapshot(frame, for_node=False))
        await asyncio.sleep(0)
        buffer[:] = 255
        if not frame.readonly:
            frame.paste((1, 2, 3, 4), (0, 0, *LARGE))
        snapshot = await in_flight
        assert snapshot.digest == expected != await digest(frame)
        assert (await encoder_input(snapshot)).tobytes() == before
        buffer[:] = pixels(*LARGE, 4)


async def test_lazy_image_is_decoded_off_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    image = pytest.importorskip("PIL.Image", reason="Pillow is not installed")
    file = io.BytesIO()
    image.fromarray(pixels(*LARGE, 3)).save(file, "PNG")
    iterations = 0

    async def count_iterations() -> None:
        nonlocal iterations
        while True:
            await asyncio.sleep(0)
            iterations += 1

    counter = asyncio.create_task(count_iterations())
    await take_snapshot(image.open(file), for_node=True)
    counter.cancel()
    assert iterations > 10


# -- invalid input ----------------------------------------------------------------------------------------------------


class Tensor:
    """A stand-in for a torch tensor: it has `shape` and `__array__` but is not an ndarray."""

    shape = (3, 2, 2)

    def __array__(self, *_: Any) -> NDArray[np.float32]:
        return np.zeros(self.shape, np.float32)


@for_each(
    "image",
    [7, None, [1, 2], [[[1, 2, 3]]], Tensor(), np.uint8(7), np.array(7, np.uint8), np.zeros((0, 2, 3), np.uint8),
     np.zeros((2, 2, 3), object), np.zeros((2, 2), "U3"), np.zeros((2, 2), "M8[s]"), np.zeros(2, [("a", "u1")]),
     np.zeros((2, 2), np.longdouble)],
)  # fmt: skip
@for_each("for_node", [True, False])
async def test_non_image_is_rejected(image: Any, for_node: bool) -> None:
    with pytest.raises(InvalidValue, match="expected"):
        await take_snapshot(image, for_node=for_node)


@pytest.mark.parametrize(
    "array",
    [np.zeros((2, 2, 3), np.float32), np.zeros((3, 2, 2), np.float32), np.zeros((4, 2, 2, 3), np.uint8),
     np.zeros((2, 2, 1), np.uint8), np.zeros((2, 2), bool), np.zeros(7, np.int16), np.zeros((1, 70_000, 3), np.uint8)],
    ids=lambda array: f"{array.dtype} {array.shape}",
)  # fmt: skip
async def test_array_that_needs_a_local_encoder_is_not_uploaded(array: NDArray[Any]) -> None:
    with pytest.raises(InvalidValue, match="expected"):
        await take_snapshot(array, for_node=True)
    assert await digest(array)


@pytest.mark.parametrize("for_node", [True, False])
async def test_masked_values_are_rejected(for_node: bool) -> None:
    array = np.ma.masked_equal(pixels(6, 5, 3), 7)
    array[0, 0, 0] = np.ma.masked
    with pytest.raises(InvalidValue, match="masked"):
        await take_snapshot(array, for_node=for_node)


# -- documented digests -----------------------------------------------------------------------------------------------


async def test_digests_match_the_documented_recipe() -> None:
    image = pytest.importorskip("PIL.Image", reason="Pillow is not installed")
    page = (Path(__file__).parents[3] / "contributing/images.md").read_text()
    recipe: dict[str, Any] = {}
    exec(page.rpartition("```python\n")[2].partition("```")[0], recipe)  # noqa: S102
    assert recipe["of_rgb"](image.fromarray(pixels(6, 5, 3))) == (await digest(pixels(6, 5, 3))).hex()
    for kind in ("u1", "u2", ">u2", "i4", "f4"):
        assert recipe["of_grey"](pixels(6, 5, kind=kind)) == (await digest(pixels(6, 5, kind=kind))).hex()
    for array in (pixels(2, 6, 5, 3), pixels(6, 5, 3, kind=">f4"), pixels(7, kind="f8")):
        assert recipe["of_array"](array) == (await digest(array)).hex()


async def test_flat_array_of_bytes_is_a_file() -> None:
    file = photo(1)
    strided = np.repeat(np.frombuffer(file, np.uint8), 2)[::2]
    for buffer in (ArrayType("B", file), strided.copy(), strided):
        assert await make_thumbnail(buffer) is not None
        snapshot, argument = await take_snapshot(buffer, for_node=True), identify_object(buffer)
        assert argument.is_unchanged()
        buffer[0] = 0
        assert (snapshot.file.to_bytes(), snapshot.is_pixels, argument.is_unchanged()) == (file, False, False)
        assert argument.digests == (snapshot.digest,) == (sha256(file).digest(),)
    for other in (ArrayType("f", [1]), ArrayType("B"), np.ones(9, np.int16), np.ma.masked_equal(strided, 0)):
        with pytest.raises(InvalidValue):
            await take_snapshot(other, for_node=True)


async def test_own_encoder_gets_a_copy_of_a_buffer_and_a_vector_keeps_its_digest() -> None:
    buffer = ArrayType("B", b"file")
    snapshot = await take_snapshot(buffer, for_node=False)
    buffer.reverse()
    assert (snapshot.image, snapshot.digest) == (ArrayType("B", b"file"), sha256(b"file").digest())
    assert (await take_snapshot(pixels(9), for_node=False)).file.to_bytes().startswith(b"\x93NUMPY")

"""Tests for the llama-cpp-python integration. llama.cpp is slow to build, so they use a fake."""

from __future__ import annotations

import ctypes
import sys
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import edgecache
import numpy as np
import pytest

from tests.integrations.fake_client import FakeClient, settled

WIDTH, TOKENS = 8, 3
CAT, DOG = b"a cat", b"a dog, which is large"


class Options(ctypes.Structure):
    _fields_ = [("use_gpu", ctypes.c_bool), ("n_threads", ctypes.c_int), ("image_max_tokens", ctypes.c_int)]


@dataclass
class Chunk:
    image: bytes | None = None  # None for a text chunk.
    tile: int = 0
    tokens: int = TOKENS


class FakeLibrary:
    """The subset of `llama_cpp.mtmd_cpp` that the integration uses. Large images have three tiles."""

    MTMD_INPUT_CHUNK_TYPE_IMAGE = 1
    mtmd_helper_post_decode_callback = ctypes.CFUNCTYPE(None)

    def __init__(self) -> None:
        self.encodes = 0
        self.decoded: list[list[float]] = []
        self._chunks: dict[int, Chunk] = {}
        self.pads = False
        """Whether later images get an extra token, as in models that align an image to the preceding tokens."""

    def mtmd_init_from_file(self, file: bytes, model: int, options: Options) -> int:
        self._weight = len(Path(file.decode()).read_bytes())
        return 1

    def mtmd_bitmap_get_id(self, bitmap: bytes) -> bytes:
        return sha256(bitmap).hexdigest().encode()

    def mtmd_tokenize(self, context: int, chunks: list[int], text: str, bitmaps: Any, count: int) -> int:
        for index, image in enumerate(bitmaps):
            tokens = TOKENS + (self.pads and index > 0)
            tiles = [Chunk(image, tile, tokens) for tile in range(3 if len(image) > 10 else 1)]
            for chunk in (Chunk(), *tiles):
                self._chunks[id(chunk)] = chunk
                chunks.append(id(chunk))
        return 0

    def mtmd_input_chunks_size(self, chunks: list[int]) -> int:
        return len(chunks)

    def mtmd_input_chunks_get(self, chunks: list[int], number: int) -> int:
        return chunks[number]

    def mtmd_input_chunk_get_type(self, chunk: int) -> int:
        return int(self._chunks[chunk].image is not None)

    def mtmd_input_chunk_get_id(self, chunk: int) -> bytes | None:
        return self.mtmd_bitmap_get_id(self._chunks[chunk].image)

    def mtmd_input_chunk_get_n_tokens(self, chunk: int) -> int:
        return self._chunks[chunk].tokens

    def mtmd_encode_chunk(self, context: int, chunk: int) -> int:
        self.encodes += 1
        digest = sha256(f"{self._chunks[chunk]} {self._weight}".encode()).digest()
        self._embeddings = np.frombuffer(digest[: WIDTH * self._chunks[chunk].tokens], np.uint8).astype(np.float32) / 7
        return 0

    def mtmd_get_output_embd(self, context: int) -> Any:
        return self._embeddings.ctypes.data_as(ctypes.POINTER(ctypes.c_float))

    def mtmd_helper_decode_image_chunk(self, context: int, model: int, chunk: int, values: Any, *rest: Any) -> int:
        self.decoded.append(values[: WIDTH * self._chunks[chunk].tokens])
        return 0

    def mtmd_helper_eval_chunk_single(self, context: int, model: int, chunk: int, *rest: Any) -> int:
        if self._chunks[chunk].image is not None:
            self.mtmd_encode_chunk(context, chunk)
            self.mtmd_helper_decode_image_chunk(context, model, chunk, self.mtmd_get_output_embd(context))
        return 0


class Handler:
    def __init__(self, file: Path, options: Options | None = None) -> None:
        self._mtmd_cpp = self.library = FakeLibrary()
        self.mtmd_ctx: int | None = None
        self._file, self._options = file, options or Options()

    def chat(self, *images: bytes) -> list[list[float]]:
        """Return the embeddings that the language model receives for `images`."""
        library, chunks = self._mtmd_cpp, []
        if self.mtmd_ctx is None:
            self.mtmd_ctx = library.mtmd_init_from_file(str(self._file).encode(), 1, self._options)
        assert library.mtmd_tokenize(1, chunks, "What is this?", images, len(images)) == 0
        for number in range(library.mtmd_input_chunks_size(chunks)):
            chunk = library.mtmd_input_chunks_get(chunks, number)
            assert library.mtmd_helper_eval_chunk_single(1, 1, chunk, 0, 0, 512, False, None) == 0
        settled()
        decoded, self.library.decoded = self.library.decoded, []
        return decoded


Handler.__module__ = "llama_cpp.llama_chat_format"


@pytest.fixture
def tower(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    module = ModuleType("llama_cpp")
    vars(module).update(__version__="0.3.38", llama_model_n_embd_inp=lambda model: WIDTH)
    monkeypatch.setitem(sys.modules, "llama_cpp", module)
    file = tmp_path / "mmproj.gguf"
    file.write_bytes(b"weights")
    return file


def test_each_tile_is_encoded_once_on_all_devices(tower: Path) -> None:
    client = FakeClient()
    for expected in (4, 0):
        plain, handler = Handler(tower), Handler(tower)
        assert edgecache.cached(handler, client=client) is handler
        for images in ((CAT,), (DOG, CAT), (CAT, DOG, CAT, DOG)):
            assert handler.chat(*images) == plain.chat(*images)
        assert handler.library.encodes == expected


def test_different_tiling_is_a_miss(tower: Path) -> None:
    client = FakeClient()
    for expected in (2, 0):
        plain, handler = Handler(tower), Handler(tower)
        plain.library.pads = handler.library.pads = True
        edgecache.cached(handler, client=client)
        assert handler.chat(CAT, CAT) == plain.chat(CAT, CAT)
        assert handler.library.encodes == expected


def test_tower_and_options_determine_the_version(tower: Path) -> None:
    client = FakeClient()
    other = tower.with_name("other.gguf")
    other.write_bytes(b"other weights")
    for file, options, expected in (
        (tower, Options(), 1),
        (other, Options(), 1),
        (tower, Options(image_max_tokens=64), 1),
        (tower, Options(use_gpu=True, n_threads=4), 0),
    ):
        handler = edgecache.cached(Handler(file, options), client=client)
        handler.chat(CAT)
        assert handler.library.encodes == expected


def test_chat_works_without_a_node(tower: Path) -> None:
    client = FakeClient()
    client.fails_after = 0
    handler = edgecache.cached(Handler(tower), client=client)
    assert handler.chat(DOG) == Handler(tower).chat(DOG)


def test_node_failure_loses_no_image(tower: Path) -> None:
    client = FakeClient()
    edgecache.cached(Handler(tower), client=client).chat(DOG)
    handler = edgecache.cached(Handler(tower), client=client)
    settled()
    client.stats()  # The probe has finished by now.
    while len(client.stored) > 1:
        client.stored.popitem()
    client.fails_after = 1  # The lookup returns one tile, and storing the others fails.
    assert handler.chat(DOG) == Handler(tower).chat(DOG)
    assert handler.library.encodes == 2


def test_release_with_other_signatures_runs_uncached(tower: Path) -> None:
    handler = Handler(tower)
    handler.library.mtmd_tokenize = ctypes.CFUNCTYPE(ctypes.c_int, *[ctypes.c_void_p] * 6)()
    edgecache.cached(handler, client=FakeClient())
    assert handler._mtmd_cpp is handler.library
    assert "cannot accept cached features" in str(edgecache.cache_info(handler).bypasses)


def test_media_without_file_ids_are_counted_as_a_bypass(tower: Path) -> None:
    handler = edgecache.cached(Handler(tower), client=FakeClient())
    handler.library.mtmd_bitmap_get_id = lambda bitmap: b"frame 1"
    assert handler.chat(CAT) == Handler(tower).chat(CAT)
    assert list(edgecache.cache_info(handler).bypasses.values()) == [1]


def test_unsupported_handlers_are_reported(tower: Path, caplog: pytest.LogCaptureFixture) -> None:
    handler = Handler(tower)
    handler.chat(CAT)
    with pytest.raises(edgecache.InvalidValue, match="call `cached` before the first chat"):
        edgecache.cached(handler, client=FakeClient())
    llama = type("Llama", (), {"chat_handler": None, "__module__": "llama_cpp.llama"})()
    with pytest.raises(edgecache.InvalidValue, match="expected a chat handler that supports images"):
        edgecache.cached(llama, client=FakeClient())
    older = Handler(tower)
    older._mtmd_cpp = SimpleNamespace()
    edgecache.cached(older, client=FakeClient())
    assert "Handler encodes every image: this llama-cpp-python cannot accept cached features; use 0.3.38" in caplog.text

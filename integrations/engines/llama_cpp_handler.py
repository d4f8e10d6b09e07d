"""Caches image features for the chat handlers of llama-cpp-python.

llama.cpp splits large images into tiles and evaluates a prompt as a sequence of text and tile chunks. A chat handler
makes these calls through a module that it holds as an attribute. `MtmdProxy` replaces that module.

Cache keys cover the whole image file, the `mmproj` file, its options and the release, so an edited screenshot misses
entirely.
"""

from __future__ import annotations

import ctypes
import os
import re
import time
from collections import Counter, defaultdict
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from ...client.call_keys.hashing import Unhashable, hash_value
from ...client.read_through.lookup_budget import AdaptiveTimeout
from ...compat import file_sha256
from ...protocol.errors import InvalidValue
from ...protocol.input_tensor import InputTensor
from ...protocol.monitoring import compute_note, read_compute_s
from ..failures import contain_failures

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from ..model_cache import ModelCache

ENCODER: Final = "llama.cpp"
# Video frames have other IDs and may be encoded in pairs, so they are not cached.
_FILE_ID: Final = re.compile(rb"[0-9a-f]{64}")
# Options that affect only execution. Any other option may change the features.
_EXECUTION_OPTIONS: Final = {"use_gpu", "print_timings", "n_threads", "warmup", "batch_max_tokens"}
# Callbacks and device handles, whose addresses differ between processes.
_POINTER_TYPES: Final = (ctypes.c_void_p, ctypes._Pointer, ctypes.CFUNCTYPE(None).__mro__[1])  # noqa: SLF001
# The number of arguments of the functions that the proxy replaces, or calls in their place. Releases change them.
_ARGUMENT_COUNTS: Final = {
    "mtmd_init_from_file": 3,
    "mtmd_tokenize": 5,
    "mtmd_helper_eval_chunk_single": 8,
    "mtmd_encode_chunk": 2,
    "mtmd_get_output_embd": 1,
    "mtmd_helper_decode_image_chunk": 10,
}


def patch_handler(handler: Any, cache: ModelCache) -> None:
    """Make `handler` check `cache` before llama.cpp encodes an image.

    Raises `InvalidValue` if the handler does not support images or has already loaded its model.
    """
    library = getattr(handler, "_mtmd_cpp", None)
    if library is None:
        expected = "a chat handler that supports images, such as MTMDChatHandler(clip_model_path=FILE)"
        raise InvalidValue(f"{type(handler).__name__}: expected {expected}, or a Llama and its encoder=")
    if isinstance(library, MtmdProxy):
        library = library.library
    if not _is_supported(library):
        cache.statistics.record_bypass(
            f"{type(handler).__name__} encodes every image: "
            "this llama-cpp-python cannot accept cached features; use 0.3.38"
        )
    elif handler.mtmd_ctx is not None:
        raise InvalidValue("this chat handler has already loaded its model; call `cached` before the first chat")
    else:
        handler._mtmd_cpp = MtmdProxy(library, cache)  # noqa: SLF001
    vars(handler)["_edgecache"] = cache


def _is_supported(library: Any) -> bool:
    for name, count in _ARGUMENT_COUNTS.items():
        function = getattr(library, name, None)
        if function is None or (hasattr(function, "argtypes") and len(function.argtypes) != count):
            return False
    return hasattr(library, "mtmd_helper_post_decode_callback")


class MtmdProxy:
    """A caching proxy for one chat handler's `llama_cpp.mtmd_cpp` module, with llama.cpp's function signatures."""

    def __init__(self, library: Any, cache: ModelCache) -> None:
        self.library = library
        self._cache = cache
        self._version, self._width = "", 0
        self._digests: dict[int, bytes] = {}  # The current prompt's tiles, by chunk address.
        self._features: dict[bytes, NDArray[np.float32]] = {}  # The features of those tiles, by digest.
        self._timeout = AdaptiveTimeout()  # Size is measured in tokens.
        self._break_even = cache.create_break_even()  # It compares the times per tile.

    def __getattr__(self, name: str) -> Any:
        """Forward all other attributes to the wrapped module."""
        return getattr(self.library, name)

    def mtmd_init_from_file(self, file: bytes, model: Any, options: Any) -> Any:
        """Load the vision tower in `file`, and derive the encoder version from its weights, options and release."""
        self._version = ""
        with self._contain_failures():
            self._version = self._derive_version(file, model, options)
        return self.library.mtmd_init_from_file(file, model, options)

    def _contain_failures(self) -> AbstractContextManager[None]:
        return contain_failures(self._cache.statistics.record_bypass)

    def _derive_version(self, file: bytes, model: Any, options: Any) -> str:
        import llama_cpp

        self._width = llama_cpp.llama_model_n_embd_inp(model)
        chosen = {
            name: getattr(options, name)
            for name, kind, *_ in options._fields_
            if name not in _EXECUTION_OPTIONS and not issubclass(kind, _POINTER_TYPES)
        }
        with open(os.fsdecode(file), "rb") as tower:
            weights = file_sha256(tower)
        return hash_value([llama_cpp.__version__, self._width, chosen, weights]).hex()

    def mtmd_tokenize(self, context: Any, chunks: Any, text: Any, bitmaps: Any, count: int) -> int:
        """Tokenize a prompt into `chunks`, prefetch the features of its image tiles and return llama.cpp's status."""
        status: int = self.library.mtmd_tokenize(context, chunks, text, bitmaps, count)
        self._digests, self._features = {}, {}
        with self._contain_failures():
            if status == 0 and count and self._version and self._cache.probe_node():
                self._prefetch(chunks, bitmaps)
        return status

    def _prefetch(self, chunks: Any, bitmaps: Any) -> None:
        self._digests, tokens = self._hash_tiles(chunks, Counter(map(self.library.mtmd_bitmap_get_id, bitmaps)))
        digests = list(dict.fromkeys(self._digests.values()))
        if not digests:
            raise Unhashable("llama.cpp does not identify this prompt's media as image files")
        started = time.perf_counter()
        found = self._cache.get(digests, ENCODER, self._version, self._timeout.create_budget(tokens))
        self._features = {digest: features.array for digest, features in found.items()}
        lookup_s = time.perf_counter() - started
        compute_s = sum(read_compute_s(features.note) or 0.0 for features in found.values())
        self._cache.statistics.record_hits(len(found), compute_s - lookup_s)
        self._break_even.record_lookup(1, lookup_s / len(digests))

    def _hash_tiles(self, chunks: Any, occurrences: Counter[bytes | None]) -> tuple[dict[int, bytes], int]:
        """Return the digest of each image tile in `chunks`, by address, and the tiles' total number of tokens.

        `occurrences` counts how often each image appears in the prompt. llama.cpp gives every tile the SHA-256 of its
        image file as an ID, so tiles are distinguished by position.
        """
        tiles: defaultdict[bytes, list[int]] = defaultdict(list)
        for index in range(self.library.mtmd_input_chunks_size(chunks)):
            chunk = self.library.mtmd_input_chunks_get(chunks, index)
            if self.library.mtmd_input_chunk_get_type(chunk) == self.library.MTMD_INPUT_CHUNK_TYPE_IMAGE:
                tiles[self.library.mtmd_input_chunk_get_id(chunk) or b""].append(chunk)
        digests, total_tokens = {}, 0
        for name, all_tiles in tiles.items():
            if not _FILE_ID.fullmatch(name) or not occurrences[name] or len(all_tiles) % occurrences[name]:
                continue
            count = len(all_tiles) // occurrences[name]
            for start in range(0, len(all_tiles), count):
                image_tiles = all_tiles[start : start + count]
                sizes = [self.library.mtmd_input_chunk_get_n_tokens(tile) for tile in image_tiles]
                for index, tile in enumerate(image_tiles):
                    digests[tile] = hash_value([name, index, sizes])
                total_tokens += sum(sizes)
        return digests, total_tokens

    def mtmd_helper_eval_chunk_single(
        self, context: Any, model: Any, chunk: int, start: Any, sequence: Any, batch: int, logits_last: bool, end: Any
    ) -> Any:
        """Feed one prompt chunk to the language model and return llama.cpp's status.

        Tiles are encoded only on a miss.
        """
        if (digest := self._digests.get(chunk)) is None:
            return self.library.mtmd_helper_eval_chunk_single(
                context, model, chunk, start, sequence, batch, logits_last, end
            )
        shape = self.library.mtmd_input_chunk_get_n_tokens(chunk), self._width
        values = self._features.get(digest)
        if values is None or values.shape != shape:
            started = time.perf_counter()
            if status := self.library.mtmd_encode_chunk(context, chunk):
                return status
            compute_s = time.perf_counter() - started
            values = np.ctypeslib.as_array(self.library.mtmd_get_output_embd(context), shape).copy()
            self._features[digest] = values
            with self._contain_failures():
                self._timeout.record(shape[0], compute_s)
                self._break_even.record_compute(1, compute_s)
                self._cache.statistics.record_misses(1)
                note = compute_note(compute_s)
                self._cache.put({digest: InputTensor.from_array(values)}, ENCODER, self._version, note)
        pointer = np.ascontiguousarray(values).ctypes.data_as(ctypes.POINTER(ctypes.c_float))
        null_callback = self.library.mtmd_helper_post_decode_callback()
        return self.library.mtmd_helper_decode_image_chunk(
            context, model, chunk, pointer, start, sequence, batch, end, null_callback, None
        )

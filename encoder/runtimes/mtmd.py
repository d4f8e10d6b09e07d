"""Runs the vision tower in an `mmproj` file with libmtmd, llama.cpp's library for images.

libmtmd asks the language model for its vocabulary, its kind of positions and its width. Its weights are never loaded.
"""

from __future__ import annotations

import ctypes
import os
import threading
import time
import weakref
from collections import deque
from typing import TYPE_CHECKING, Any, Final

import llama_cpp
import numpy as np
from llama_cpp import mtmd_cpp
from llama_cpp._ggml import libggml

from ...protocol.errors import InvalidValue, UnsupportedImage
from ...protocol.tile_notes import Chunk, Piece

if TYPE_CHECKING:
    from numpy.typing import NDArray

MARKER: Final[str] = mtmd_cpp.mtmd_default_marker().decode()
"""Stands for an image in the text that `Tower.split` takes."""
# These are values of ggml's enumerations.
_ERROR_LEVEL: Final = 4
_GPU_TYPES: Final = (1, 2)  # With its own memory, and integrated.
_DEVICE_NAMES: Final = {"rocm": "cuda", "mtl": "mps"}  # `--device` uses the names that torch has.
_OPERATIONS_PER_PAUSE: Final = 8
_TOKEN_BYTES_MAX: Final = 256

libggml.ggml_backend_dev_by_type.restype = ctypes.c_void_p
libggml.ggml_backend_dev_name.restype = ctypes.c_char_p

_errors: deque[str] = deque(maxlen=3)


def _keep_error(level: int, text: bytes, _data: object) -> None:
    if level == _ERROR_LEVEL:
        _errors.append(" ".join(text.decode(errors="replace").split()))


_LOG_CALLBACK: Final = llama_cpp.llama_log_callback(_keep_error)


def _start_library() -> None:
    llama_cpp.llama_log_set(_LOG_CALLBACK, None)
    mtmd_cpp.mtmd_log_set(_LOG_CALLBACK, None)
    llama_cpp.llama_backend_init()
    _errors.clear()


def _quote_errors() -> str:
    """Return the causes that llama.cpp has logged, since its functions return only a status."""
    return f"llama.cpp says: {'; '.join(_errors)}" if _errors else "llama.cpp gives no reason"


def find_gpu() -> str | None:
    """Return the kind of GPU that libmtmd would use, such as "cuda", "mps" or "vulkan"."""
    _start_library()
    for kind in _GPU_TYPES:
        if device := libggml.ggml_backend_dev_by_type(kind):
            name = libggml.ggml_backend_dev_name(ctypes.c_void_p(device)).decode().rstrip("0123456789").lower()
            return _DEVICE_NAMES.get(name, name)
    return None


class LanguageModel:
    """The vocabulary and sizes of a language model. Raises `InvalidValue` if llama.cpp cannot load it."""

    def __init__(self, path: str) -> None:
        _start_library()
        no_devices = (ctypes.c_void_p * 1)()
        options = llama_cpp.llama_model_default_params()
        options.devices = ctypes.addressof(no_devices)
        options.no_alloc = True  # With `vocab_only`, the width would be 0, and any `mmproj` file would pass.
        options.load_mode = llama_cpp.LLAMA_LOAD_MODE_NONE
        self.handle = llama_cpp.llama_model_load_from_file(os.fsencode(path), options)
        if not self.handle:
            raise InvalidValue(
                f"{path} is not a language model that llama.cpp can load. Name the language model before ?mmproj=, "
                f"and download it again if it is incomplete. {_quote_errors()}"
            )
        weakref.finalize(self, llama_cpp.llama_model_free, self.handle).atexit = False
        self.path = path
        self.width: int = llama_cpp.llama_model_n_embd(self.handle)
        self.input_width: int = llama_cpp.llama_model_n_embd_inp(self.handle)
        """The width of an image token, which for Qwen3-VL has a stream of `width` values for each of four layers."""

    def spell(self, token: int) -> str:
        buffer = ctypes.create_string_buffer(_TOKEN_BYTES_MAX)
        vocabulary = llama_cpp.llama_model_get_vocab(self.handle)
        size = llama_cpp.llama_token_to_piece(vocabulary, token, buffer, len(buffer), 0, True)
        return buffer.raw[: max(size, 0)].decode(errors="replace")


class Parts:
    """A prompt as libmtmd has split it: token IDs, and chunks with their preprocessed pixels."""

    def __init__(self, context: Any, handle: Any) -> None:
        weakref.finalize(self, mtmd_cpp.mtmd_input_chunks_free, handle).atexit = False
        self.pieces: list[Piece] = []
        self.chunks: list[Any] = []
        """The handle of each `Chunk` in `pieces`."""
        self._has_positions = mtmd_cpp.mtmd_decode_use_mrope(context)
        for index in range(mtmd_cpp.mtmd_input_chunks_size(handle)):
            chunk = mtmd_cpp.mtmd_input_chunks_get(handle, index)
            count = mtmd_cpp.mtmd_input_chunk_get_n_tokens(chunk)
            if mtmd_cpp.mtmd_input_chunk_get_type(chunk) == mtmd_cpp.MTMD_INPUT_CHUNK_TYPE_TEXT:
                tokens = mtmd_cpp.mtmd_input_chunk_get_tokens_text(chunk, ctypes.byref(ctypes.c_size_t()))
                self.pieces += tokens[:count]
            else:
                is_causal = not mtmd_cpp.mtmd_decode_use_non_causal(context, chunk)
                self.pieces.append(Chunk(count, mtmd_cpp.mtmd_input_chunk_get_n_pos(chunk), is_causal))
                self.chunks.append(chunk)

    @property
    def token_count(self) -> int:
        """The number of image tokens."""
        return sum(piece.tokens for piece in self.pieces if isinstance(piece, Chunk))

    def list_positions(self) -> NDArray[np.int32] | None:
        """Return the note's `POSITIONS`, or None if the model has no M-RoPE."""
        if not self._has_positions:
            return None
        at_1, at_2 = self._place_at(1), self._place_at(2)  # At 0, some of these unsigned numbers would wrap around.
        steps = at_2 - at_1
        return np.array([at_1 - steps, steps], np.int32)

    def _place_at(self, start: int) -> NDArray[np.int32]:
        """Return the positions (4, tokens) that the image tokens have if their chunks begin at `start`."""
        places = []
        for chunk in self.chunks:
            image = mtmd_cpp.mtmd_input_chunk_get_tokens_image(chunk)
            for index in range(mtmd_cpp.mtmd_input_chunk_get_n_tokens(chunk)):
                place = mtmd_cpp.mtmd_image_tokens_get_decoder_pos(image, start, index)
                places.append((place.t, place.y, place.x, place.z))
        return np.transpose(np.array(places, np.int32))


class _Pauses:
    """Makes ggml return to Python after every few operations, to note the time and to ask whether to go on."""

    def __init__(self) -> None:
        self.last_at = time.monotonic()
        self._stop = threading.Event()
        self._count = 0

    def restart(self, stop: threading.Event) -> None:
        self.last_at = time.monotonic()
        self._stop = stop
        self._count = 0  # No operations are fused across a pause, so equal results need equal pauses.

    def __call__(self, _tensor: int, is_planning: bool, _data: int) -> bool:
        if is_planning:
            self._count += 1
            return self._count % _OPERATIONS_PER_PAUSE == 0
        self.last_at = time.monotonic()
        return not self._stop.is_set()


class Tower:
    """A loaded `mmproj` file. `max_tokens` is 0 for llama.cpp's default.

    Raises:
        InvalidValue: If the file is no vision tower of that width, or does not fit on the GPU.
    """

    def __init__(self, path: str, model: LanguageModel, threads: int, max_tokens: int, *, use_gpu: bool) -> None:
        _errors.clear()
        self._model = model
        self._pauses = _Pauses()
        self._callback = llama_cpp.ggml_backend_sched_eval_callback(self._pauses)
        options = mtmd_cpp.mtmd_context_params_default()
        options.use_gpu = use_gpu
        options.warmup = use_gpu  # This reserves the GPU's memory, so that a shortage shows now.
        options.print_timings = False
        options.n_threads = threads
        options.image_max_tokens = max_tokens or -1
        options.cb_eval = self._callback
        self._context = mtmd_cpp.mtmd_init_from_file(os.fsencode(path), model.handle, options)
        if not self._context:
            problem = f"{path} does not load as the vision tower of {model.path}"
            remedy = "the mmproj file that was published with that model, and download it again if it is incomplete"
            if max_tokens:
                raise InvalidValue(
                    f"{problem} with max_tokens={max_tokens}. Raise that if it is below the tower's minimum, which "
                    f"may be 64. Otherwise, use {remedy}. {_quote_errors()}"
                )
            raise InvalidValue(f"{problem}. Use {remedy}. {_quote_errors()}")
        weakref.finalize(self, mtmd_cpp.mtmd_free, self._context).atexit = False
        if not mtmd_cpp.mtmd_support_vision(self._context):
            raise InvalidValue(f"{path} has no vision tower, only one for audio")

    @property
    def advanced_at(self) -> float:
        """The monotonic time at which `encode` last started, or finished a few operations."""
        return self._pauses.last_at

    def split(self, size: tuple[int, int], pixels: bytes | None = None, text: str = MARKER) -> Parts:
        """Preprocess RGB `pixels` for each `MARKER` in `text`. Any thread may call this, also during `encode`.

        Without `pixels`, the result costs almost nothing, and only describes an image of that width and height.

        Raises:
            UnsupportedImage: If the model cannot take that size.
        """
        bitmap = mtmd_cpp.mtmd_bitmap_init(*size, ctypes.cast(ctypes.c_char_p(pixels), ctypes.POINTER(ctypes.c_uint8)))
        count = text.count(MARKER)
        bitmaps = (mtmd_cpp.mtmd_bitmap_p_ctypes * count)(*[bitmap] * count)
        prompt = mtmd_cpp.mtmd_input_text(text.encode(), len(text.encode()), add_special=False, parse_special=True)
        handle = mtmd_cpp.mtmd_input_chunks_init()
        status = mtmd_cpp.mtmd_tokenize(self._context, handle, ctypes.byref(prompt), bitmaps, count)
        mtmd_cpp.mtmd_bitmap_free(bitmap)
        parts = Parts(self._context, handle)
        if status or not parts.token_count:
            raise UnsupportedImage(f"this model cannot read an image of {size[0]} × {size[1]} pixels")
        return parts

    def encode(self, parts: Parts, stop: threading.Event) -> NDArray[np.float32]:
        """Return the image tokens (tokens, input_width), which mean nothing if `stop` is set meanwhile."""
        _errors.clear()
        values = np.empty((parts.token_count, self._model.input_width), np.float32)
        start = 0
        for chunk in parts.chunks:
            if stop.is_set():
                break
            self._pauses.restart(stop)
            if mtmd_cpp.mtmd_encode_chunk(self._context, chunk):
                raise RuntimeError(f"the vision tower has failed. {_quote_errors()}")
            rows = values[start : start + mtmd_cpp.mtmd_input_chunk_get_n_tokens(chunk)]
            rows[:] = np.ctypeslib.as_array(mtmd_cpp.mtmd_get_output_embd(self._context), rows.shape)
            start += len(rows)
        return values

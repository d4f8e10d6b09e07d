"""Answers for the pictures of a chat with llama-cpp-python, in place of llama.cpp where a node has their features.

llama.cpp cuts large pictures into tiles, and evaluates a prompt piece by piece: text, tile, tile, text. A chat handler
calls it through one module, which it holds as an attribute. `Pictures` takes that module's place.
"""

from __future__ import annotations

import ctypes
import hashlib
import logging
import os
import re
import time
from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from ...protocol.errors import InvalidValue
from ...protocol.given import Given
from .sharing import Patience

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from .sharing import Sharing

ENCODER: Final = "llama.cpp"
# Frames of a film have other names, and may be encoded in pairs.
_OF_A_FILE: Final = re.compile(rb"[0-9a-f]{64}")
# Options that only say how the work is done. All others may change the features.
_OF_THE_WORK: Final = {"use_gpu", "print_timings", "n_threads", "warmup", "batch_max_tokens"}

_log = logging.getLogger(__name__)


def ask_for(handler: Any, sharing: Sharing) -> None:
    """Let `handler` ask nodes before llama.cpp encodes a picture."""
    library = getattr(handler, "_mtmd_cpp", None)
    if library is None:
        wanted = "a chat handler that reads pictures, such as MTMDChatHandler(clip_model_path=FILE)"
        raise InvalidValue(f"{type(handler).__name__}: expected {wanted}")
    if isinstance(library, Pictures):
        library = library.library
    if not hasattr(library, "mtmd_helper_post_decode_callback"):
        _log.warning("%s encodes every picture: this release takes no features, 0.3.38 does", type(handler).__name__)
    elif handler.mtmd_ctx is not None:
        raise InvalidValue("this chat handler has read its model already: call `cached` before the first chat")
    else:
        handler._mtmd_cpp = Pictures(library, sharing)


class Pictures:
    """Takes the place of `llama_cpp.mtmd_cpp` for one chat handler; names and arguments are llama.cpp's."""

    def __init__(self, library: Any, sharing: Sharing) -> None:
        self.library = library
        self._sharing = sharing
        self._version, self._width = "", 0
        self._digests: dict[int, bytes] = {}  # of the present prompt's tiles, by their addresses
        self._features: dict[bytes, NDArray[np.float32]] = {}  # of those tiles
        self._patience = Patience()  # by tokens

    def __getattr__(self, name: str) -> Any:
        return getattr(self.library, name)

    def mtmd_init_from_file(self, file: bytes, model: Any, options: Any) -> Any:
        """Read the vision tower in `file`, which is named here by all that features depend on, besides the picture."""
        import llama_cpp

        self._width = llama_cpp.llama_model_n_embd_inp(model)
        chosen = {
            name: getattr(options, name)
            for name, kind, *_ in options._fields_
            if kind in (ctypes.c_bool, ctypes.c_int) and name not in _OF_THE_WORK
        }
        whole = hashlib.sha256(f"{llama_cpp.__version__} {self._width} {chosen}\0".encode())
        with open(os.fsdecode(file), "rb") as tower:
            whole.update(hashlib.file_digest(tower, "sha256").digest())
        self._version = whole.hexdigest()
        return self.library.mtmd_init_from_file(file, model, options)

    def mtmd_tokenize(self, context: Any, pieces: Any, text: Any, bitmaps: Any, count: int) -> int:
        """Cut a prompt into `pieces`, and get what nodes have of them."""
        status: int = self.library.mtmd_tokenize(context, pieces, text, bitmaps, count)
        self._digests, self._features = {}, {}
        if status == 0 and count and self._sharing.is_there():
            self._digests, tokens = self._named(pieces, Counter(map(self.library.mtmd_bitmap_get_id, bitmaps)))
            wanted = list(dict.fromkeys(self._digests.values()))
            found = self._sharing.get(wanted, ENCODER, self._version, self._patience.seconds(tokens))
            self._features = {digest: features.array for digest, features in found.items()}
        return status

    def _named(self, pieces: Any, times: Counter[bytes | None]) -> tuple[dict[int, bytes], int]:
        """Digests of the tiles among `pieces`, and their tokens together; `times`: how often each picture is shown.

        llama.cpp names all tiles of a picture by its file's SHA-256, so that their order must tell them apart.
        """
        tiles: defaultdict[bytes, list[int]] = defaultdict(list)
        for number in range(self.library.mtmd_input_chunks_size(pieces)):
            piece = self.library.mtmd_input_chunks_get(pieces, number)
            if self.library.mtmd_input_chunk_get_type(piece) == self.library.MTMD_INPUT_CHUNK_TYPE_IMAGE:
                tiles[self.library.mtmd_input_chunk_get_id(piece) or b""].append(piece)
        digests, together = {}, 0
        for name, shown in tiles.items():
            if not _OF_A_FILE.fullmatch(name) or not times[name] or len(shown) % times[name]:
                continue
            count = len(shown) // times[name]
            for start in range(0, len(shown), count):
                of_picture = shown[start : start + count]
                sizes = [self.library.mtmd_input_chunk_get_n_tokens(tile) for tile in of_picture]
                for number, tile in enumerate(of_picture):
                    digests[tile] = hashlib.sha256(f"{name.decode()} {number} {sizes}".encode()).digest()
                together += sum(sizes)
        return digests, together

    def mtmd_helper_eval_chunk_single(
        self, context: Any, model: Any, piece: int, start: Any, sequence: Any, batch: int, logits_last: bool, end: Any
    ) -> Any:
        """Let the language model read a piece of the prompt; a tile is encoded only if no node had its features."""
        if (digest := self._digests.get(piece)) is None:
            return self.library.mtmd_helper_eval_chunk_single(
                context, model, piece, start, sequence, batch, logits_last, end
            )
        shape = self.library.mtmd_input_chunk_get_n_tokens(piece), self._width
        values = self._features.get(digest)
        if values is None or values.shape != shape:
            started = time.perf_counter()
            if status := self.library.mtmd_encode_chunk(context, piece):
                return status
            self._patience.learn(shape[0], time.perf_counter() - started)
            values = np.ctypeslib.as_array(self.library.mtmd_get_output_embd(context), shape).copy()
            self._features[digest] = values
            self._sharing.put({digest: Given.of(values)}, ENCODER, self._version, {})
        pointer = np.ascontiguousarray(values).ctypes.data_as(ctypes.POINTER(ctypes.c_float))
        nothing = self.library.mtmd_helper_post_decode_callback()
        return self.library.mtmd_helper_decode_image_chunk(
            context, model, piece, pointer, start, sequence, batch, end, nothing, None
        )

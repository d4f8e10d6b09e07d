"""Reads a node's entry as an image for a `llama_cpp.Llama`, and refuses it unless that model can evaluate it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import llama_cpp
import msgspec
import numpy as np

from ...encoder.runtimes.gguf_files import read_first_norm, read_rows
from ...protocol import tile_notes
from ...protocol.errors import InvalidValue
from ...protocol.tile_notes import GRID_SIDE_MAX, Chunk, Layout, Piece
from .chat_images import ImagePart, read_grid, spell_image
from .llama_cpp_prompts import GRID_MARKER, Image, tokenize

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from ...protocol.features import Features

_SEPARATOR: Final = "<fake_token_around_image>"
_WHOLE: Final = "<global-img>"
_MROPE_TYPES: Final = (llama_cpp.LLAMA_ROPE_TYPE_MROPE, llama_cpp.LLAMA_ROPE_TYPE_IMROPE)


class ImageReader:
    """Knows what one language model expects of an image. It reads the model's file, so create it right after that."""

    def __init__(self, llama: Any) -> None:
        self._norm = read_first_norm(llama.model_path)
        self.takes_grids = all(len(tokenize(llama, text)) == 1 for text in (GRID_MARKER, _SEPARATOR))
        """Whether the model is SmolVLM or Idefics3, which also reads the entries of `int8:` and `hf:` encoders."""
        self._separators = _read_separators(llama) if self.takes_grids else None

    def read(self, llama: Any, features: Features, part: ImagePart) -> Image:
        """Return the image in `features`. Raises `InvalidValue` if the model could not answer about it correctly."""
        if tile_notes.LAYOUT in features.entries:
            self._check_model(llama, features)
            return _read_layout(llama, features)
        grid = read_grid(features, part)
        self._check_model(llama, features, is_grid=True)
        first, *texts = spell_image(grid.rows, grid.columns, GRID_MARKER, _SEPARATOR, _WHOLE).split(GRID_MARKER)
        pieces: list[Piece] = [*tokenize(llama, first)]
        for text in texts:
            pieces += [Chunk(grid.tile_length, grid.tile_length), *tokenize(llama, text)]
        return Image(features.array[-len(grid) :], Layout(pieces), separators=self._separators)

    def _check_model(self, llama: Any, features: Features, *, is_grid: bool = False) -> None:
        widths = llama.n_embd(), llama_cpp.llama_model_n_embd_inp(llama.model)
        norm = features.note.get(tile_notes.FIRST_NORM)
        is_ours = features.shape[1] in widths and (self.takes_grids or not is_grid)
        if is_ours and norm is not None:
            is_ours = tile_notes.differ_only_in_dtype(self._norm, np.asarray(norm))
        if not is_ours:
            raise InvalidValue(
                f"the features of {features.key.encoder} are for another language model than {llama.model_path}. "
                "Run a node with this model and its own tower, and pass that encoder's name as encoder="
            )


def _read_layout(llama: Any, features: Features) -> Image:
    """Return the entry of a `gguf:` encoder. llama.cpp trusts the sizes of its arrays, so they are all checked."""
    note = features.note
    unreadable = InvalidValue(
        f"the layout of the features of {features.key.encoder} does not fit {llama.model_path}. "
        "Run the same model and release of edgecache here and on that encoder's node."
    )
    try:
        layout = msgspec.json.decode(str(note[tile_notes.LAYOUT]), type=Layout)
    except msgspec.DecodeError:
        raise unreadable from None
    chunks = [piece for piece in layout.pieces if isinstance(piece, Chunk)]
    count = sum(chunk.tokens for chunk in chunks)
    width = llama_cpp.llama_model_n_embd_inp(llama.model)
    positions = None
    if llama_cpp.llama_model_rope_type(llama.model) in _MROPE_TYPES:
        positions = np.asarray(note.get(tile_notes.POSITIONS, ()))
        is_placed = positions.shape == (2, 4, count) and positions.dtype == np.int32
        is_placed = is_placed and all(chunk.positions <= chunk.tokens for chunk in chunks)
    else:
        is_placed = tile_notes.POSITIONS not in note and all(chunk.positions == chunk.tokens for chunk in chunks)
    has_known_ids = all(0 <= piece < llama.n_vocab() for piece in layout.pieces if isinstance(piece, int))
    if not is_placed or not has_known_ids or features.array.size != count * width:
        raise unreadable
    largest = max((chunk.tokens for chunk in chunks if not chunk.is_causal), default=0)
    if largest > min(llama.n_batch, llama_cpp.llama_n_ubatch(llama.ctx)):  # llama.cpp would abort, or answer wrongly.
        raise InvalidValue(
            f"this model reads the {largest} tokens of an image in one batch. "
            f"Load the Llama with n_batch={largest} and n_ubatch={largest}, or more."
        )
    return Image(features.array.reshape(count, width), layout, positions)


def _read_separators(llama: Any) -> dict[int, NDArray[np.float32]] | None:
    """Return the embeddings of the tokens between SmolVLM's tiles, with which an image fits in a few large batches.

    That makes the prefill of 13 tiles about a quarter faster. It is left out if llama.cpp may transform what it looks
    up in the table, as it does for an adapter.
    """
    is_rotated = "prism.hadamard.version" in llama.metadata
    if llama.lora_path or is_rotated or llama.metadata["general.architecture"] != "llama":
        return None
    texts = spell_image(GRID_SIDE_MAX, GRID_SIDE_MAX, GRID_MARKER, _SEPARATOR, _WHOLE).split(GRID_MARKER)
    tokens = sorted({token for text in texts for token in tokenize(llama, text)})
    return dict(zip(tokens, read_rows(llama.model_path, "token_embd.weight", tokens), strict=True))

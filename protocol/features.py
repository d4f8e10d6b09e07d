"""The result of a lookup: one image's features and their provenance."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from ..compat import StrEnum
from .codecs import Codec
from .input_tensor import DecodedTensor, FloatType, InputTensor
from .notes import EMPTY_NOTE, Note, note_to_dict
from .payload import Payload

if TYPE_CHECKING:
    from numpy.typing import DTypeLike, NDArray
    from torch import Tensor

    from .keys import FeatureKey


class Source(StrEnum):
    """The tier that supplied the features."""

    MEMORY = "memory"
    DISK = "disk"
    PEER = "peer"
    CLOUD = "cloud"
    ENCODER = "encoder"


class Kept(NamedTuple):
    """A read-only view of features in their stored form. They decode to `codes * scales * deviation + centre`."""

    codes: NDArray[Any]
    """Shape (tokens, dim): int8 codes, or unquantized float32, float16 or bfloat16 (as uint16 bits)."""
    scales: NDArray[np.float32] | None
    """Shape (tokens,), or None if the features are not quantized."""
    deviation: NDArray[np.float32] | None
    """Shape (dim,), or None if the channels are not standardized."""
    centre: NDArray[np.float32] | None
    """Shape (dim,), or None if the channels are not standardized."""


class Features:
    """The features of one image, with their fidelity and provenance."""

    __slots__ = (
        "_array",
        "_note",
        "_values",
        "codec",
        "converted_from",
        "fidelity",
        "key",
        "node",
        "reused_from",
        "source",
    )

    def __init__(
        self,
        array: NDArray[np.float32] | InputTensor | Payload | DecodedTensor,
        key: FeatureKey,
        fidelity: float,
        codec: str,
        source: Source,
        node: str,
        converted_from: str | None = None,
        note: Note = EMPTY_NOTE,
    ) -> None:
        """Wrap feature values. A `Payload` is decoded on first access to `array` and supplies its own `note`."""
        self._values = InputTensor(array) if isinstance(array, np.ndarray) else array
        self._array: NDArray[np.float32] | None = None
        self._note = array.note() if isinstance(array, Payload) else note
        self.key = key
        """The `FeatureKey`, with the image's `digest` and the `encoder`."""
        self.fidelity = fidelity
        """The worst token's similarity to the encoder's output, from 0 to 1 (exact), measured when it was stored."""
        self.codec = codec
        """The storage format: `int8`, `float16`, `bfloat16` or `float32`."""
        self.source = source
        """The `Source` that supplied the features."""
        self.node = node
        """The name of the node that stored or computed the features."""
        self.converted_from = converted_from
        """NAME@VERSION of the older encoder if the features were converted from it (`--convert`), otherwise None."""
        self.reused_from: str | None = None
        """The digest of the earlier frame if a stream reused its features, otherwise None."""

    @property
    def array(self) -> NDArray[np.float32]:
        """The features as a read-only, C-contiguous float32 array of shape (tokens, dim)."""
        if self._array is None:
            array = self._values.array()
            if array.flags.writeable:
                array = array.view()
                array.flags.writeable = False
            self._array = array
        return self._array

    def rows(self, start: int, end: int) -> NDArray[np.float32]:
        """Return `array[start:end]`, read-only. After `get(copy=False)`, only these tokens are decoded."""
        payload = self._values
        if self._array is not None or not isinstance(payload, Payload) or payload.compression:
            return self.array[start:end]
        first, last, _ = slice(start, end).indices(payload.tokens)
        rows = payload.body().rows(first, max(first, last))
        rows.flags.writeable = False
        return rows

    @property
    def kept(self) -> Kept | None:
        """The stored form, or None if the features arrived already decoded. Use `get(copy=False)` to obtain it."""
        if not isinstance(self._values, Payload):
            return None
        body = self._values.body()
        has_channels = body.codec is Codec.CHANNELS
        return Kept(
            body.values,
            body.scales if has_channels or body.codec is Codec.INT8 else None,
            body.deviation if has_channels else None,
            body.centre if has_channels else None,
        )

    @property
    def shape(self) -> tuple[int, int]:
        """The shape (tokens, dim) of `array`, available without decoding."""
        return self._values.tokens, self._values.dim

    @property
    def dtype(self) -> str:
        """The model's original dtype: `float32`, `float16` or `bfloat16`."""
        return self._values.type.label

    @property
    def tensor(self) -> Tensor:
        """A new torch tensor of shape (tokens, dim) in the original dtype. Requires torch."""
        return copy_to_torch(to_input_tensor(self).values, self._values.type)

    @property
    def note(self) -> dict[str, str | NDArray[Any]]:
        """The metadata stored with the features: named strings and small arrays, exactly as passed to `put`."""
        return note_to_dict(self._note)

    @property
    def entries(self) -> Note:
        """The metadata in the form used by payloads and files."""
        return self._note

    def __array__(self, dtype: DTypeLike | None = None, copy: bool | None = None) -> NDArray[Any]:
        """Return `array`, so that `np.asarray(features)` yields the values instead of an object array."""
        return np.array(self.array, dtype, copy=True) if copy else np.asarray(self.array, dtype)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the decoded values, because the payload may be a view of a node's shared memory."""
        values = DecodedTensor(np.asarray(self), self._values.type)
        fields = self.key, self.fidelity, self.codec, self.source, self.node, self.converted_from, dict(self._note)
        return _again, (values, *fields, self.reused_from)

    def __repr__(self) -> str:
        tokens, dim = self.shape
        return f"Features({tokens} × {dim} of {self.key}, {self.codec}, from {self.source} of {self.node!r})"


def _again(*state: Any) -> Features:
    """Unpickle a `Features` object. Existing pickles refer to this function by name, so do not rename it."""
    *args, reused_from = state
    features = Features(*args)
    features.reused_from = reused_from
    return features


def to_input_tensor(features: Features) -> InputTensor:
    """Return the values of `features` in the model's original dtype."""
    values = features._values
    return values if isinstance(values, InputTensor) else values.to_input_tensor()


def copy_to_torch(values: NDArray[Any], kind: FloatType) -> Tensor:
    """Return a new tensor with `values`, which are of that `kind`. For bfloat16, they are its bits."""
    import torch

    if kind is FloatType.BFLOAT16:
        return torch.from_numpy(np.array(values, np.uint16).view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(np.array(values, np.float16 if kind is FloatType.FLOAT16 else np.float32))


def get_payload(features: Features) -> Payload | None:
    """Return the stored payload that `features` are decoded from, or None if they never had one."""
    values = features._values
    return values if isinstance(values, Payload) else None

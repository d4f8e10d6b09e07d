"""Sends features in the media type that the caller accepts, with headers that describe them and their source."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import StrEnum
from functools import lru_cache
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import msgspec
import numpy as np
from aiohttp import hdrs, web

from ...protocol.codecs import EXACT
from ...protocol.given import VALUES_TOGETHER, FloatType, in_type, spans
from ...protocol.http import BATCH_BYTES_MAX, NAMESPACE_HEADER, VERSION_2, BatchForm, Form
from ...protocol.keys import EncoderIdentity, format_digest
from ...protocol.payload import for_version_1
from ...protocol.tensor_files import FEATURES_TENSOR, Tensor, npy_head, safetensors_head
from .problems import Problem

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from ...protocol.features import Source
    from ...protocol.payload import Payload
    from ..lookup.found import FoundFeatures

_SAFETENSORS_TYPES = {FloatType.FLOAT32: "F32", FloatType.FLOAT16: "F16", FloatType.BFLOAT16: "BF16"}


def negotiated(request: web.Request, offered: type[StrEnum]) -> str:
    """The one of the `offered` media types that the Accept header prefers, the first of equals; Problem 406 if none.

    RFC 9110, 12.5.1: the most specific range that matches a type gives it its quality, and 0 means never.
    """
    accept = ",".join(request.headers.getall(hdrs.ACCEPT, []))
    if not accept.strip(" ,"):
        return next(iter(offered)).value
    ranges = [_media_range(text) for text in accept.split(",") if text.strip()]
    best, best_quality = None, 0.0
    for form in offered:
        patterns = (form.value, f"{form.value.partition('/')[0]}/*", "*/*")
        qualities = [quality for pattern in patterns for media, quality in ranges if media == pattern]
        if qualities and qualities[0] > best_quality:
            best, best_quality = form.value, qualities[0]
    if best is None:
        raise Problem(406, f"Accept: expected one of {', '.join(offered)}")
    return best


def json_response(body: msgspec.Struct, *, status: int = 200, headers: Mapping[str, str] | None = None) -> web.Response:
    """Serialize a struct from `protocol/api.py` as a JSON response."""
    return web.json_response(msgspec.to_builtins(body), status=status, headers=headers)


def etag(payload: Payload, form: str) -> str:
    """The strong entity tag, without its quotes, of `payload` in the media type `form`."""
    return f"{payload.checksum:016x}-{form.rpartition('.')[2].rpartition('-')[2]}"


def is_unchanged(request: web.Request, tag: str) -> bool:
    """Whether If-None-Match says that the caller has what `tag` names (RFC 9110, 13.1.2: compared weakly)."""
    known = ",".join(request.headers.getall(hdrs.IF_NONE_MATCH, []))
    return known.strip() == "*" or f'"{tag}"' in known


def key_headers(digest: bytes, encoder: EncoderIdentity) -> dict[str, str]:
    """The headers that name the image and the encoder of features."""
    return {"EdgeCache-Digest": format_digest(digest), "EdgeCache-Encoder": str(encoder)}


def found_headers(found: FoundFeatures, digest: bytes, form: str) -> dict[str, str]:
    """Every header of an answer that has, or would have, the features of `found` in the media type `form`.

    `digest` is the one in the request: within a namespace, the payload has another.
    """
    payload = found.payload
    return {
        **held_headers(found.source, found.node, payload.key.encoder, digest, form),
        "ETag": f'"{etag(payload, form)}"',
        "EdgeCache-Codec": payload.codec.label,
        "EdgeCache-Fidelity": f"{payload.fidelity:.8f}",
        **({} if payload.is_version_1 else _note_header(payload)),
        **({} if found.converted_from is None else {"EdgeCache-Converted-From": str(found.converted_from)}),
    }


def _note_header(payload: Payload) -> dict[str, str]:
    """A header that announces the note, since an npy file holds only the array."""
    note = payload.note()
    return {"EdgeCache-Note": ", ".join(map(header_text, note))} if note else {}


def held_headers(source: Source, node: str, encoder: EncoderIdentity, digest: bytes, form: str) -> dict[str, str]:
    """The headers of `found_headers` that do not need the features."""
    return {
        hdrs.CONTENT_TYPE: form,
        hdrs.VARY: f"{hdrs.ACCEPT}, {NAMESPACE_HEADER}",
        # Private as the image itself, and stale after an invalidation: keep it, but ask each time (304 costs little).
        hdrs.CACHE_CONTROL: "private, no-cache",
        **key_headers(digest, encoder),
        "EdgeCache-Source": source.value,
        "EdgeCache-Node": header_text(node),
    }


def header_text(text: str) -> str:
    """`text` for a header, with everything but visible ASCII percent-encoded, so that no name adds a line."""
    return quote(text, safe=" !\"#$&'()*+,/:;<=>?@[\\]^`{|}")


def readable(request: web.Request, payload: Payload) -> Payload:
    """`payload` in a format version that the caller reads (see `VERSION_2`); Problem 406 when it fits none."""
    if payload.is_version_1 or reads_version_2(request):
        return payload
    older = for_version_1(payload)
    if older is None:
        raise Problem(406, f"features of {payload.nbytes} bytes, too large for this old edgecache client: update it")
    return older


def reads_version_2(request: web.Request) -> bool:
    """Whether the caller reads every payload (see `VERSION_2`)."""
    return VERSION_2 in ",".join(request.headers.getall(hdrs.ACCEPT, [])).replace(" ", "")


def answer_size(payload: Payload, form: str) -> int:
    """The size in bytes of what `answer_parts` yields."""
    if form == Form.PAYLOAD:
        return payload.nbytes
    return len(_head(payload, form)) + _values_bytes(payload, form) + sum(map(len, _beside(payload, form)))


def answer_parts(payload: Payload, form: str) -> Iterator[bytes | memoryview]:
    """The body with `payload` in the media type `form`, decoded some tokens at a time.

    A stored payload is sent unchanged.
    """
    if form == Form.PAYLOAD:
        yield payload.data
        return
    yield _head(payload, form)
    yield from _values(payload, payload.type if form == Form.SAFETENSORS else FloatType.FLOAT32)
    yield from _beside(payload, form)


def origins(places: Mapping[str, tuple[Source, str]]) -> dict[str, str]:
    """What the metadata of a batch of payloads has of the source and the node of each."""
    return {"origin": msgspec.json.encode(places).decode()}


def batch_parts(
    payloads: Mapping[str, Payload], texts: Mapping[str, str], form: str
) -> tuple[int, Iterator[bytes | memoryview]]:
    """Size and parts of one safetensors file with an entry for each of `payloads`, each decoded only when sent.

    `texts` are its metadata.

    Problem 413 when that has more than BATCH_BYTES_MAX bytes.
    """
    if form == BatchForm.PAYLOADS:
        tensors = {name: Tensor("U8", (size := payload.nbytes,), size) for name, payload in payloads.items()}
    else:
        tensors = {
            name: Tensor("F32", (payload.tokens, payload.dim), 4 * payload.tokens * payload.dim)
            for name, payload in payloads.items()
        }
    total = sum(tensor.nbytes for tensor in tensors.values())
    if total > BATCH_BYTES_MAX:
        raise Problem(413, f"the answer would have {total} bytes, at most {BATCH_BYTES_MAX}: request fewer at once")
    head = safetensors_head(tensors, texts)

    def parts() -> Iterator[bytes | memoryview]:
        yield head
        for payload in payloads.values():
            if form == BatchForm.PAYLOADS:
                yield payload.data
            else:
                yield from _values(payload, FloatType.FLOAT32)

    return len(head) + total, parts()


def _head(payload: Payload, form: str) -> bytes:
    shape = (payload.tokens, payload.dim)
    if form == Form.NPY:
        return npy_head(shape)
    if not payload.note_bytes:
        return _head_without_note(payload.type, shape)
    tensors = {FEATURES_TENSOR: Tensor(_SAFETENSORS_TYPES[payload.type], shape, _values_bytes(payload, form))}
    note = payload.note()
    texts = {name: value for name, value in note.items() if isinstance(value, str)}
    for name, value in note.items():
        if not isinstance(value, str):
            tensors[name] = Tensor(value.type, value.shape, len(value.data))
    return safetensors_head(tensors, texts)


@lru_cache(256)
def _head_without_note(kind: FloatType, shape: tuple[int, int]) -> bytes:
    tensor = Tensor(_SAFETENSORS_TYPES[kind], shape, kind.itemsize * shape[0] * shape[1])
    return safetensors_head({FEATURES_TENSOR: tensor}, {})


def _beside(payload: Payload, form: str) -> list[bytes]:
    """The bytes after the features in a safetensors file: those of the note."""
    if form == Form.NPY:
        return []
    return [value.data for value in payload.note().values() if not isinstance(value, str)]


def _values_bytes(payload: Payload, form: str) -> int:
    kind = payload.type if form == Form.SAFETENSORS else FloatType.FLOAT32
    return kind.itemsize * payload.tokens * payload.dim


def _values(payload: Payload, kind: FloatType) -> Iterator[memoryview]:
    """The features as numbers of `kind`, some tokens at a time; bit for bit if they are stored in that type."""
    if kind is FloatType.FLOAT32 and payload.tokens * payload.dim <= VALUES_TOGETHER:
        yield _little_endian(payload.array())
        return
    body = payload.body()
    for start, end in spans(payload.tokens, payload.dim):
        is_kept_so = body.codec is EXACT[kind]
        rows = body.values[start:end] if is_kept_so else in_type(body.rows(start, end), kind)
        yield _little_endian(rows)


def _little_endian(values: NDArray[Any]) -> memoryview:
    return np.ascontiguousarray(values, values.dtype.newbyteorder("<")).data.cast("B")


def _media_range(text: str) -> tuple[str, float]:
    """`Text/plain;q=0.5` as (`text/plain`, 0.5); the quality is 1 if missing, and 0 if it is no number."""
    media, *parameters = (part.strip().lower() for part in text.split(";"))
    quality = 1.0
    for parameter in parameters:
        name, _, value = parameter.partition("=")
        if name.strip() == "q":
            try:
                quality = float(value)
            except ValueError:
                quality = 0.0
    return media, quality if 0.0 <= quality <= 1.0 else 0.0

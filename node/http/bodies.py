"""Reads the bodies of requests, within limits; refuses what is no image; turns what is put into a payload."""

from __future__ import annotations

import asyncio
import re
from codecs import BOM_UTF8
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, TypeVar

import msgspec
from aiohttp import HttpVersion11, hdrs, web

from ...common.tasks import aside
from ...protocol import payload as payloads
from ...protocol.errors import CorruptPayload, InvalidValue
from ...protocol.given import Given
from ...protocol.http import BODY_BYTES_MAX, PICTURE_BYTES_MAX, UNBOUND, Form
from ...protocol.keys import FINGERPRINT_DIGITS_MIN, FeatureKey
from ...protocol.notes import NOTHING
from ...protocol.tensor_files import NPY_MAGIC, NotATensor, is_safetensors, npy_array, safetensors_features
from .problems import Problem

if TYPE_CHECKING:
    from ...protocol.payload import Payload
    from ..validity.versions import Versions
    from .query import Ask
BODY_BYTES_SMALL = PICTURE_BYTES_MAX
# 1,024 digests of 71 characters take 76 kB.
JSON_BYTES_MAX = 256 * 1024
# Memory for all bodies together. Beyond, a request waits for room, and the node does not read its body yet.
BODIES_BYTES_MAX = 256 * 1024 * 1024
# A body of unknown length takes room in steps of this size.
ROOM_BYTES = 32 * 1024 * 1024
ROOM_TIMEOUT_S = 5.0
# A body must arrive within this time, plus its size at 4.5 Mbit/s. So a client that sends a byte a second ends too.
BODY_TIMEOUT_S = 60.0
BODY_BYTES_PER_S = 32 * 1024 * 1024 / 60

# These types mean nothing (curl --data-binary and urllib send a form's type), so the bytes decide.
UNSPECIFIC_TYPES = frozenset({"", "application/octet-stream", "application/x-www-form-urlencoded"})

_JSON_TYPES = UNSPECIFIC_TYPES | {"application/json"}
_Struct = TypeVar("_Struct", bound=msgspec.Struct)


class Bodies:
    """Reads bodies of up to `bytes_max` bytes each, and holds at most `together_max` bytes at a time."""

    def __init__(self, bytes_max: int = BODY_BYTES_MAX, together_max: int = BODIES_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self._room = self._room_max = max(together_max, bytes_max)
        self._freed = asyncio.Condition()

    @asynccontextmanager
    async def read(self, request: web.Request, bytes_max: int = BODY_BYTES_MAX) -> AsyncIterator[bytes]:
        """The body of `request`, of up to `bytes_max` bytes; it counts as held until the block ends.

        Problem 413 when it is too large, before reading anything if Content-Length shows that; 429 without room in
        time; 408 when the body takes too long; 415 for a compressed one.
        """
        bytes_max = min(self.bytes_max, bytes_max)
        check_length(request, bytes_max)
        taken = ROOM_BYTES if request.content_length is None else request.content_length
        taken = min(taken, bytes_max)
        await self._take(taken)

        async def grown(size: int) -> None:
            nonlocal taken
            while size > taken:
                more = min(ROOM_BYTES, bytes_max - taken)
                await self._take(more)
                taken += more

        try:
            yield await _read(request, bytes_max, grown)
        finally:
            async with self._freed:
                self._room += taken
                self._freed.notify_all()

    async def _take(self, length: int) -> None:
        try:
            async with asyncio.timeout(ROOM_TIMEOUT_S), self._freed:
                await self._freed.wait_for(lambda: self._room >= length)
                self._room -= length
        except TimeoutError:
            held = self._room_max - self._room
            detail = f"no room for a body of {length} bytes besides {held} bytes of others, at most {self._room_max}"
            raise Problem(429, detail, headers={"Retry-After": "1"}) from None


async def read_json(request: web.Request, shape: type[_Struct]) -> _Struct:
    """The JSON body of `request` as a `shape`; Problem 400 names what does not fit, 415 and 413 as for any body."""
    check_json(request)
    check_length(request, JSON_BYTES_MAX)
    return parsed(await _read(request, JSON_BYTES_MAX), shape)


def parsed(body: bytes, shape: type[_Struct], expected: str = "") -> _Struct:
    """The JSON in `body` as a `shape`; Problem 400."""
    try:
        return msgspec.json.decode(body.removeprefix(BOM_UTF8), type=shape)  # some editors and .NET write that mark
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Problem(400, f"body: {error}{expected}") from None


def check_json(request: web.Request) -> None:
    """Raise Problem 415 if the body is declared as something else than JSON."""
    if content_type(request) not in _JSON_TYPES:
        raise Problem(415, f"Content-Type {content_type(request)!a}: expected application/json")


def content_type(request: web.Request) -> str:
    """The declared media type of the body, in lower case without its parameters; empty if there is none."""
    return request.headers.get(hdrs.CONTENT_TYPE, "").partition(";")[0].strip().lower()


def check_length(request: web.Request, bytes_max: int) -> None:
    """Raise Problem 413 if Content-Length exceeds `bytes_max`, 415 if the body is compressed."""
    if request.content_length is not None and request.content_length > bytes_max:
        raise Problem(413, f"body of {request.content_length} bytes, at most {bytes_max}")
    coding = request.headers.get(hdrs.CONTENT_ENCODING, "identity").strip().lower()
    if coding != "identity":  # the digest is computed from the bytes as sent
        raise Problem(415, f"Content-Encoding {coding!a}: send the body uncompressed")


async def expected(request: web.Request) -> web.StreamResponse | None:
    """Accepts `Expect: 100-continue`, which curl sends before a large body; `_read` then asks for the body.

    So whatever refuses the request does so before the body is sent.
    """
    if request.headers[hdrs.EXPECT].lower() != "100-continue":
        return Problem(417, "Expect: only 100-continue is supported").response()
    return None


async def _read(request: web.Request, bytes_max: int, grown: Callable[[int], Awaitable[None]] | None = None) -> bytes:
    """The body; `grown` gets the size so far, and may delay the rest."""
    if hdrs.EXPECT in request.headers and request.version >= HttpVersion11:
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0  # so that aiohttp does not count this as part of the answer
    chunks, size, timeout_s = [], 0, BODY_TIMEOUT_S
    try:
        async with asyncio.timeout(timeout_s) as timeout:
            started = asyncio.get_running_loop().time()
            async for chunk in request.content.iter_any():
                size += len(chunk)
                if size > bytes_max:
                    raise Problem(413, f"body of more than {bytes_max} bytes")
                if grown is not None:
                    await grown(size)
                timeout_s = max(BODY_TIMEOUT_S, size / BODY_BYTES_PER_S)
                timeout.reschedule(started + timeout_s)
                chunks.append(chunk)
    except TimeoutError:
        if not timeout.expired():
            raise
        raise Problem(408, f"the body did not arrive within {timeout_s:.0f} s") from None
    return b"".join(chunks)


# -- images -----------------------------------------------------------------------------------------------------------

# Each encoder decides which formats it reads. The node refuses, before the lookup, formats that none reads and common
# mistakes, such as a file's name instead of its content, with an answer that shows how to send an image.
IMAGE_TYPES = tuple(f"image/{kind}" for kind in ("jpeg", "png", "webp", "bmp", "gif", "tiff", "heic", "heif", "avif"))
# Object stores send this for files of unknown type.
_UNKNOWN_TYPE = "binary/octet-stream"

_OTHER_FORMATS = {
    (0, b"%PDF"): "PDF", (4, b"JXL "): "JPEG XL", (0, b"\xff\x0a"): "JPEG XL", (4, b"jP  "): "JPEG 2000",
    (0, b"8BPS"): "Photoshop", (0, b"<svg"): "SVG", (0, b"<?xml"): "XML",
}  # fmt: skip

# Common mistakes, by the beginning of the body.
_INSTEAD = {
    rb"\s{0,99}(\{|\[\s{0,99}[\"{\[\d])": "JSON",
    rb"\s{0,99}--[^\r\n]{1,99}\r?\nContent-": "a form",
    rb"[\w.\[\]-]{1,99}=[\w%+/-]{60}|(%[\da-f]{2}|[\w.+-]){60}.{0,999}%[\da-f]{2}": "a form's field",
    rb"\s{0,99}(https?|s3|gs|ftp)://": "a URL, and nodes do not fetch images",
    rb"(sha256:)?[\da-f]{64}\s{0,99}\Z": "a digest: use GET /v1/features/DIGEST",
    rb"\s{0,99}b?[\"']?(data:[^,\s]{0,99},|/9j/|iVBORw0KGgo|UklGR|R0lGOD|[\w+/-]{60})": "an image in base64",
    rb"b[\"'].{0,9}\\x": "the text form of a Python bytes object",
    rb"\x80[\2-\5]": "a Python pickle",
    rb"\xc3\xbf\xc3\x98|\xc2\x89PNG|\xef\xbf\xbd": "an image damaged by a conversion to text",
    rb"\s{0,99}<(!doctype )?html": "an HTML page",
    rb"(\xef\xbb\xbf)?\s{0,99}<(svg|\?xml|!doctype svg|!--)": "a drawing (SVG) or other XML",
    rb"\x93NUMPY": "an array: to store features made elsewhere, use PUT /v1/features/DIGEST",
    rb"[^\0-\x1f]{1,500}\.(jpe?g|png|webp|bmp|gif|tiff?|hei[cf]|avif)\s?\Z": "a file's name, without the @ before it",
    # A PNG starts with line ends and zeros, a JPEG has some soon, and every image before long.
    rb"\x89PNG\x1a|\xff\xd8\xff[^\0]{60}|(?=.{0,999}[\x80-\xff])[^\0\r\n]{1000}": (
        "an image without its zeros and line ends, which curl -d removes"
    ),
}
_INSTEAD_OF_FILES = tuple((re.compile(start, re.IGNORECASE), name) for start, name in _INSTEAD.items())
_START_BYTES = 1024

_IMAGE_STARTS = re.compile(rb"\xff\xd8\xff|\x89PNG|RIFF....WEBP|BM|GIF8|II\*\0|MM\0\*|....ftyp", re.DOTALL)


def refuse_other_type(declared: str, request: web.Request) -> None:
    """Raise Problem 415 for a media type that is no image's. Which kind of image it is, the bytes decide."""
    if declared in UNSPECIFIC_TYPES or declared == _UNKNOWN_TYPE:
        return
    if declared.startswith("image/") and declared != "image/svg+xml":
        return
    raise Problem(415, f"Content-Type {declared!a}: expected {', '.join(IMAGE_TYPES)}. {_how(request)}")


def refuse_other_body(image: bytes, request: web.Request) -> None:
    """Raise Problem 415 for a body that no node could read as an image, whatever its media type."""
    for (start, magic), name in _OTHER_FORMATS.items():
        if image.startswith(magic, start):
            raise Problem(415, f"the image looks like {name}, expected {', '.join(IMAGE_TYPES)}")
    beginning = image[:_START_BYTES]
    for pattern, name in () if _is_jpeg(image) else _INSTEAD_OF_FILES:
        if pattern.match(beginning):
            raise Problem(415, f"the body is {name}. {_how(request)}")


def _is_jpeg(image: bytes) -> bool:
    """Whether the first segment, which may be a comment without any zero, ends where its length says."""
    end = 4 + int.from_bytes(image[4:6], "big")
    return image.startswith(b"\xff\xd8\xff") and image[end : end + 1] == b"\xff"


def _how(request: web.Request) -> str:
    url = f"{request.scheme}://{request.host}/v1/features"
    return f"The body must be the image file itself: curl --data-binary @photo.jpg {url}"


def how_to_encode(declared: str, body: bytes) -> str:
    """A hint for a caller that puts an image where features belong; empty for any other body."""
    if declared.startswith("image/") or _IMAGE_STARTS.match(body):
        return "; to encode an image, use POST: curl --data-binary @photo.jpg http://NODE/v1/features"
    return ""


# -- features ---------------------------------------------------------------------------------------------------------


async def uploaded(declared: str, body: bytes, digest: bytes, ask: Ask, versions: Versions) -> Payload:
    """The features in `body`, for the image `digest` and the encoder that `ask` names.

    Problem 415 for an unknown media type, 422 for any fault in the bytes; and what `Versions.resolve` raises.
    """
    kind = _kind(declared, body)
    if kind == Form.PAYLOAD:
        return await _payload(body, digest, ask, versions)
    key = ask.key(digest, versions.resolve(ask.encoder, ask.version, declare=True))
    least = max(ask.min_fidelity, payloads.FIDELITY_USUAL)

    def encoded() -> Payload:
        if kind == UNBOUND:
            unbound = payloads.parse(body)
            return unbound.under(key if unbound.is_open else FeatureKey(key.digest, key.encoder))
        given, note = (
            safetensors_features(body) if kind == Form.SAFETENSORS else (Given.of_one_image(npy_array(body)), NOTHING)
        )
        return payloads.encode(given, key, min_fidelity=least, exact=ask.exact, note=note)

    try:
        payload = await aside(len(body), encoded)
    except (NotATensor, InvalidValue, CorruptPayload) as error:
        raise Problem(422, str(error)) from None
    if ask.exact and payload.fidelity < 1:
        raise Problem(422, f"exact: the client has already rounded these features (fidelity {payload.fidelity:.6f})")
    return _fitting(payload, versions)


async def _payload(body: bytes, digest: bytes, ask: Ask, versions: Versions) -> Payload:
    """The payload `body`; Problem 422 if its image or encoder is not the one that the request or this node means."""
    try:
        payload = await aside(len(body), payloads.parse, body)
    except CorruptPayload as error:
        raise Problem(422, str(error)) from None
    if payload.key.digest != ask.kept_as(digest):
        raise Problem(422, "payload: its header has another image's digest")
    encoder = payload.key.encoder
    is_spelled = ask.version is not None and encoder.is_spelled(ask.version)
    if ask.encoder not in (None, encoder.name) or not (is_spelled or ask.version in (None, encoder.version)):
        raise Problem(422, f"payload: its header names {encoder}")
    if is_spelled or encoder in versions.known():
        versions.check_current(encoder.name, encoder.version)
    elif (known := versions.resolve(encoder.name, encoder.version, declare=True)) in versions.known():
        exactly = f"encoder={encoder.name}&version={encoder.version_with(FINGERPRINT_DIGITS_MIN)}"
        raise Problem(
            422,
            f"payload: its {encoder} has other weights, preprocessing or shape than the one here, {known.name}@"
            f"{known.version_with(FINGERPRINT_DIGITS_MIN)}; to store both, use {exactly}",
        )
    return _fitting(payload, versions)


def _fitting(payload: Payload, versions: Versions) -> Payload:
    if not versions.fits(payload):
        shape = (payload.tokens, payload.dim)
        raise Problem(422, f"features of shape {shape}: {payload.key.encoder} makes {versions.own_shape}")
    return payload


def _kind(declared: str, body: bytes) -> str:
    """The media type of the body: as declared, otherwise by its first bytes."""
    if declared == UNBOUND:
        return UNBOUND
    if declared not in UNSPECIFIC_TYPES:
        try:
            return Form(declared)
        except ValueError:
            raise Problem(
                415, f"Content-Type {declared!a}: expected {', '.join(Form)}{how_to_encode(declared, body)}"
            ) from None
    if body.startswith(NPY_MAGIC):
        return Form.NPY
    if body.startswith(payloads.MAGIC):
        return Form.PAYLOAD
    if is_safetensors(body):
        return Form.SAFETENSORS
    raise Problem(422, f"the body is neither npy nor safetensors{how_to_encode(declared, body)}")

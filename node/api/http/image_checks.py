"""Rejects request bodies that are not supported images."""

from __future__ import annotations

import re

from aiohttp import web

from ....common.netpbm import NETPBM_MAGIC
from ....protocol.problems import ProblemCode
from .bodies import GENERIC_TYPES
from .problems import Problem

# Each encoder decides which formats it supports. Before the lookup, the node rejects formats that no encoder supports
# and common mistakes, such as sending a file name instead of the file. The error shows how to send an image.
_KINDS = "jpeg", "png", "webp", "bmp", "gif", "tiff", "heic", "heif", "avif", "x-portable-pixmap", "x-portable-graymap"
IMAGE_TYPES = tuple(f"image/{kind}" for kind in _KINDS)
# Object stores send this for files of unknown type.
_UNKNOWN_TYPE = "binary/octet-stream"

_UNSUPPORTED_FORMATS = {
    (0, b"%PDF"): "PDF", (4, b"JXL "): "JPEG XL", (0, b"\xff\x0a"): "JPEG XL", (4, b"jP  "): "JPEG 2000",
    (0, b"8BPS"): "Photoshop", (0, b"<svg"): "SVG", (0, b"<?xml"): "XML",
}  # fmt: skip

# Common mistakes, keyed by a pattern for the start of the body.
_MISTAKES = {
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
    rb"[^\0-\x1f]{1,500}\.(jpe?g|png|webp|bmp|gif|tiff?|hei[cf]|avif|p[gnp]m)\s?\Z": (
        "a file's name, without the @ before it"
    ),
    # A PNG starts with newlines and NUL bytes, and every other binary header contains some early on.
    rb"\x89PNG\x1a|\xff\xd8\xff[^\0]{60}|(?=.{0,999}[\x80-\xff])[^\0\r\n]{1000}": (
        "an image without its NUL bytes and newlines, which curl -d removes"
    ),
}
_MISTAKE_PATTERNS = tuple((re.compile(start, re.IGNORECASE), name) for start, name in _MISTAKES.items())
_SNIFF_BYTES = 1024

_IMAGE_MAGIC = re.compile(rb"\xff\xd8\xff|\x89PNG|RIFF....WEBP|BM|GIF8|II\*\0|MM\0\*|....ftyp", re.DOTALL)


def check_image_type(declared_type: str, request: web.Request) -> None:
    """Raise `Problem` (415) if the declared media type is not an image type. The content determines the format."""
    if declared_type in GENERIC_TYPES or declared_type == _UNKNOWN_TYPE:
        return
    if declared_type.startswith("image/") and declared_type != "image/svg+xml":
        return
    raise Problem(415, f"Content-Type {declared_type!a}: expected {', '.join(IMAGE_TYPES)}. {_upload_hint(request)}")


def check_image_body(image: bytes, request: web.Request) -> None:
    """Raise `Problem` (415) if no encoder could read the body as an image, regardless of its media type."""
    for (start, magic), name in _UNSUPPORTED_FORMATS.items():
        if image.startswith(magic, start):
            raise Problem(415, f"the image looks like {name}, expected {', '.join(IMAGE_TYPES)}")
    beginning = image[:_SNIFF_BYTES]
    for pattern, name in () if _is_jpeg(image) or NETPBM_MAGIC.match(image) else _MISTAKE_PATTERNS:
        if pattern.match(beginning):
            raise Problem(415, f"the body is {name}. {_upload_hint(request)}", code=ProblemCode.NOT_AN_IMAGE)


def _is_jpeg(image: bytes) -> bool:
    """Return whether `image` starts with an intact JPEG segment, which may be a comment without any NUL byte."""
    end = 4 + int.from_bytes(image[4:6], "big")
    return image.startswith(b"\xff\xd8\xff") and image[end : end + 1] == b"\xff"


def _upload_hint(request: web.Request) -> str:
    """Return a sentence that shows how to upload an image to this node with curl."""
    url = f"{request.scheme}://{request.host}/v1/features"
    return f"The body must be the image file itself: curl --data-binary @photo.jpg {url}"


def encode_hint(declared_type: str, body: bytes) -> str:
    """Return a hint to use POST if the body of a PUT is an image, or an empty string otherwise."""
    if declared_type.startswith("image/") or _IMAGE_MAGIC.match(body) or NETPBM_MAGIC.match(body):
        return "; to encode an image, use POST: curl --data-binary @photo.jpg http://NODE/v1/features"
    return ""

"""Parses and validates the query, path and headers of a feature request."""

from __future__ import annotations

import asyncio
import math
import re
import time
from collections.abc import Sequence
from dataclasses import replace

from aiohttp import web

from ....protocol.errors import InvalidValue
from ....protocol.fences import Fence, parse_stamp
from ....protocol.http import (
    CALLER_HEADER,
    DEFAULT_ENCODER_HEADER,
    FENCE_HEADER,
    HAS_IMAGE_HEADER,
    IMAGE_BYTES_HEADER,
    MODEL_TIME_HEADER,
    NAMESPACE_HEADER,
    PATIENCE_HEADER,
    PRIORITY_BULK,
    PRIORITY_HEADER,
    PRIORITY_INTERACTIVE,
    QUERY_HEADER,
    SINCE_HEADER,
    TIMEOUT_HEADER,
    TIMEOUT_MS_MAX,
)
from ....protocol.keys import format_digest, parse_digest, parse_encoder
from ....protocol.messages import ANNOUNCED_BYTES_MAX
from ....protocol.names import is_name
from ....protocol.namespaces import Namespace
from ....protocol.problems import ProblemCode
from ...lookup.memory_reader import LOCAL_STREAM
from ...lookup.query import TIMEOUT_S, FeatureQuery
from ...lookup.results import LookupScope
from .problems import unknown_name_error

STREAM_CHARS_MAX = 64
# The part of `timeout_ms` reserved for sending the response that names the unresponsive nodes.
RESPONSE_MARGIN_S = 0.05

PARAMETERS = ("encoder", "version", "source", "min_fidelity", "exact", "timeout_ms", "stream")
# Writes accept one more parameter.
WRITE_PARAMETERS = (*PARAMETERS, "durable")
# A get can follow a link to the nearly identical features of an earlier image, and a put can store such a link.
GET_PARAMETERS = (*PARAMETERS, "reuse")
PUT_PARAMETERS = (*WRITE_PARAMETERS, "reuse", "reused_from")
BATCH_PUT_PARAMETERS = ("encoder", "version", "timeout_ms", "stream", "durable")
BATCH_DELETE_PARAMETERS = ("encoder", "version", "timeout_ms")
BATCH_HEAD_PARAMETERS = (*BATCH_DELETE_PARAMETERS, "source")

_WAIT = re.compile(r"(?:^|[,;])\s*wait\s*=\s*\"?([0-9]{1,9})\b", re.ASCII | re.IGNORECASE)
_NUMBER = re.compile(r"[0-9]{0,9}\.?[0-9]{1,18}(?:[eE][+-]?[0-9]{1,3})?", re.ASCII)  # Clients write 0.00001 as 1e-05.


def parse_query(request: web.Request, allowed: Sequence[str] = PARAMETERS) -> FeatureQuery:
    """Parse the query. Raises `Problem` (400) for an unknown parameter, and `InvalidValue` for an invalid one."""
    query, headers = request.query, request.headers
    for name in query:
        if name not in allowed:
            detail = f"query {_quote(name)}: expected {', '.join(allowed)}"
            raise unknown_name_error(ProblemCode.UNKNOWN_PARAMETER, name, detail)
        if len(query.getall(name)) > 1:
            raise InvalidValue(f"query {name}: given {len(query.getall(name))} times, expected once")
    encoder, version = parse_encoder(query.get("encoder"), query.get("version"))
    exact = parse_bool("exact", query.get("exact", "false"))
    timeout_s = (
        parse_positive_int("timeout_ms", query["timeout_ms"], TIMEOUT_MS_MAX) / 1000 if "timeout_ms" in query else None
    )
    min_fidelity = _parse_fraction("min_fidelity", query["min_fidelity"]) if "min_fidelity" in query else -1.0
    return FeatureQuery(
        encoder=encoder,
        version=version,
        scope=_parse_scope(query.get("source", LookupScope.ANY)),
        min_fidelity=1.0 if exact else min_fidelity,
        exact=exact,
        timeout_s=_parse_timeout_s(request, timeout_s),
        wait_s=_parse_wait_s(request, timeout_s),
        model_s=_parse_model_s(request),
        stream=_parse_stream(query["stream"]) if "stream" in query else None,
        durable=parse_bool("durable", query.get("durable", "false")),
        namespace=_parse_namespace(request.headers.getall(NAMESPACE_HEADER, [])),
        reuse=_parse_fraction("reuse", query["reuse"]) if "reuse" in query else None,
        reused_from=parse_digest(query["reused_from"]) if "reused_from" in query else None,
        is_query=parse_bool(QUERY_HEADER, headers.get(QUERY_HEADER, "false")),
        fence=Fence.parse(headers[FENCE_HEADER], FENCE_HEADER) if FENCE_HEADER in headers else None,
        since=parse_stamp(headers[SINCE_HEADER], SINCE_HEADER) if SINCE_HEADER in headers else None,
        is_default=parse_bool(DEFAULT_ENCODER_HEADER, headers.get(DEFAULT_ENCODER_HEADER, "false")),
        is_bulk=_parse_is_bulk(headers.get(PRIORITY_HEADER, PRIORITY_INTERACTIVE)),
        has_image=parse_bool(HAS_IMAGE_HEADER, headers.get(HAS_IMAGE_HEADER, "false")),
        needed_by=_parse_needed_by(request),
    )


def add_announced_upload(request: web.Request, query: FeatureQuery) -> FeatureQuery:
    """Return `query` with the upload that a GET announces. Raises `InvalidValue` if its size is malformed."""
    if (text := request.headers.get(IMAGE_BYTES_HEADER)) is None:
        return query
    nbytes = parse_positive_int(IMAGE_BYTES_HEADER, text, ANNOUNCED_BYTES_MAX)
    return replace(query, image_bytes=nbytes, caller=request.headers.get(CALLER_HEADER, ""))


def _parse_is_bulk(priority: str) -> bool:
    if priority.lower() not in (PRIORITY_INTERACTIVE, PRIORITY_BULK):
        raise InvalidValue(f"{PRIORITY_HEADER} {_quote(priority)}: expected {PRIORITY_INTERACTIVE} or {PRIORITY_BULK}")
    return priority.lower() == PRIORITY_BULK


def _parse_scope(text: str) -> LookupScope:
    """Parse the `source` parameter. Raises `InvalidValue` if it is unknown."""
    try:
        return LookupScope(text)
    except ValueError:
        raise InvalidValue(f"source {_quote(text)}: expected {', '.join(LookupScope)}") from None


def _parse_fraction(name: str, text: str) -> float:
    """Parse the parameter `name` as a number from 0 to 1. Raises `InvalidValue` otherwise."""
    value = float(text) if _NUMBER.fullmatch(text) else math.nan
    if not 0.0 <= value <= 1.0:
        raise InvalidValue(f"{name} {_quote(text)}: expected a number from 0 to 1")
    return value


def parse_positive_int(name: str, text: str, maximum: int) -> int:
    """Parse the parameter `name` as an integer from 1 to `maximum`. Raises `InvalidValue` otherwise."""
    number = int(text) if text.isascii() and text.isdigit() and len(text) <= 9 else 0
    if not 1 <= number <= maximum:
        raise InvalidValue(f"{name} {_quote(text)}: expected an integer from 1 to {maximum}")
    return number


def _parse_timeout_s(request: web.Request, timeout_s: float | None) -> float:
    """Return the shorter of the query's `timeout_s` and the header's timeout, or the default if there is neither."""
    timeouts = [] if timeout_s is None else [timeout_s]
    if (text := request.headers.get(TIMEOUT_HEADER)) is not None:
        timeouts.append(parse_positive_int(TIMEOUT_HEADER, text, TIMEOUT_MS_MAX) / 1000)
    return min(timeouts, default=TIMEOUT_S)


def _parse_needed_by(request: web.Request) -> float:
    """Return when the caller will give up, counting from now, so that the time of its upload is included."""
    if (text := request.headers.get(PATIENCE_HEADER)) is None:
        return math.inf
    return asyncio.get_running_loop().time() + parse_positive_int(PATIENCE_HEADER, text, TIMEOUT_MS_MAX) / 1000


def _parse_model_s(request: web.Request) -> float | None:
    text = request.headers.get(MODEL_TIME_HEADER)
    return None if text is None else parse_positive_int(MODEL_TIME_HEADER, text, TIMEOUT_MS_MAX) / 1000


def _parse_wait_s(request: web.Request, timeout_s: float | None) -> float | None:
    """Return the wait for unresponsive nodes that the timeout and `Prefer: wait` allow (RFC 7240, 4.3), if any."""
    waits = [float(seconds) for seconds in _WAIT.findall(",".join(request.headers.getall("Prefer", [])))]
    if timeout_s is not None:
        waits.append(max(0.0, timeout_s - RESPONSE_MARGIN_S))
    return min(waits, default=None)


def _parse_stream(text: str) -> str:
    """Return `text` if it is a valid stream name. Raises `InvalidValue` otherwise."""
    if not text or len(text) > STREAM_CHARS_MAX or not text.isprintable():
        raise InvalidValue(f"stream {_quote(text)}: expected 1 to {STREAM_CHARS_MAX} printable characters")
    return text


def _parse_namespace(texts: Sequence[str]) -> Namespace | None:
    """Parse the values of the namespace header. Raises `InvalidValue` if there is more than one."""
    if len(texts) > 1:
        raise InvalidValue(f"{NAMESPACE_HEADER}: given {len(texts)} times, expected once")
    return Namespace(texts[0]) if texts else None


def parse_bool(name: str, text: str) -> bool:
    """Parse the parameter `name` as `true` or `false`. Raises `InvalidValue` otherwise."""
    if text not in ("true", "false"):
        raise InvalidValue(f"{name} {_quote(text)}: expected true or false")
    return text == "true"


def _quote(text: str) -> str:
    """Quote `text` for an error message, truncated to 80 characters."""
    return ascii(text if len(text) <= 80 else text[:77] + "...")


# -- other parts of a request -----------------------------------------------------------------------------------------


def parse_path_digest(request: web.Request) -> bytes:
    """Return the digest in the request path, hashing a custom name. Raises `InvalidValue` if it is malformed."""
    text = request.match_info["digest"]
    pattern = request.match_info.get_info()["formatter"]
    if is_name(text) and request.rel_url.raw_path.count("/") > pattern.count("/"):
        raise InvalidValue(f"{text[:80]!a}: in a URL, write each / of a name as %2F")
    return parse_digest(text)


def describe_image(request: web.Request, digest: bytes) -> str:
    """Return the image's custom name from the path, or else its digest, for use in a message."""
    text = request.match_info.get("digest", "")
    return ascii(text)[1:-1] if is_name(text) else format_digest(digest)


def stream_name(request: web.Request, query: FeatureQuery) -> str:
    """Return the stream named in the query, defaulting to the client's address."""
    return query.stream if query.stream is not None else request.remote or LOCAL_STREAM


def elapsed_ms(started: float) -> float:
    """Return the milliseconds since `started`, a `time.perf_counter` reading."""
    return (time.perf_counter() - started) * 1000

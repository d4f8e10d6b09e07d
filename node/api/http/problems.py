"""Converts exceptions into RFC 9457 problem details, which state the error and the limit but nothing internal."""

from __future__ import annotations

import json
import logging
import math
import re
from collections.abc import Mapping
from http import HTTPStatus
from types import MappingProxyType
from typing import Any

import msgspec
from aiohttp import ClientPayloadError, hdrs, web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.typedefs import Handler

from ....protocol import api
from ....protocol.errors import (
    EncoderOverloaded,
    EncoderUnavailable,
    ImageTooLarge,
    InvalidValue,
    NotSearchable,
    StaysHere,
    TooManyLabels,
    UndecodableImage,
    UnsupportedImage,
)
from ....protocol.fences import FenceExpired
from ....protocol.http import DELEGATE_HEADER, PROBLEM_TYPE
from ....protocol.problems import ProblemCode, get_general_code
from ...lookup.query import RequestTimeout
from ...lookup.results import InexactPut
from ...peers.inconclusive import RETRY_S, InconclusiveMiss
from ...states.state_store import StateNotStored
from ...validity.versions.errors import AmbiguousEncoder, DimensionMismatch, StaleVersion, UnknownEncoder
from ...writes.errors import NotSaved, WriteTooSlow
from ..operations.uploads import InvalidUpload, NoSpace

OPENAI_PATHS = ("/v1/embeddings", "/v1/models")

# Added to every response. They name the server and make browsers hide the response from cross-origin pages.
COMMON_HEADERS: Mapping[str, str] = MappingProxyType(
    {
        hdrs.SERVER: "edgecache",
        "X-Content-Type-Options": "nosniff",
        "Cross-Origin-Resource-Policy": "same-origin",
    }
)

_PARAMETER_CHARS_MAX = 80

_log = logging.getLogger(__name__)
_DIGEST_DIGITS = re.compile(r"([0-9a-fA-F]{8})[0-9a-fA-F]{56}")

# The first match counts, so a subclass precedes its base.
_PROBLEM_BY_ERROR: dict[type[Exception], tuple[int, ProblemCode]] = {
    AmbiguousEncoder: (400, ProblemCode.AMBIGUOUS_ENCODER),
    NotSearchable: (400, ProblemCode.NOT_SEARCHABLE),
    InvalidValue: (400, ProblemCode.INVALID_REQUEST),
    InexactPut: (400, ProblemCode.INVALID_REQUEST),
    UnknownEncoder: (404, ProblemCode.UNKNOWN_ENCODER),
    StaleVersion: (409, ProblemCode.STALE_VERSION),
    DimensionMismatch: (409, ProblemCode.DIMENSION_MISMATCH),
    TooManyLabels: (409, ProblemCode.TOO_MANY_LABELS),
    FenceExpired: (412, ProblemCode.FENCE_EXPIRED),
    ImageTooLarge: (413, ProblemCode.TOO_LARGE),
    UnsupportedImage: (415, ProblemCode.UNSUPPORTED_FORMAT),
    UndecodableImage: (422, ProblemCode.CORRUPT_DATA),
    InvalidUpload: (422, ProblemCode.CORRUPT_DATA),
    NoSpace: (507, ProblemCode.NOT_STORED),
    StateNotStored: (507, ProblemCode.NOT_STORED),
    NotSaved: (507, ProblemCode.NOT_STORED),
    WriteTooSlow: (507, ProblemCode.NOT_STORED),
}


class Problem(Exception):
    """An HTTP error. `detail` is for people and `code` for programs, and `extensions` are extra fields of the body.

    Without a `code`, the problem has the general one of its status.
    """

    def __init__(
        self,
        status: int,
        detail: str,
        *,
        code: ProblemCode | None = None,
        headers: Mapping[str, str] | None = None,
        extensions: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(detail)
        self.status = status
        self.detail = detail
        self.code = code or get_general_code(status)
        self.headers = dict(headers or {})
        self.extensions = dict(extensions or {})

    def to_response(self) -> web.Response:
        """Return the error as an `application/problem+json` response."""
        # RFC 9457, 4.2.1: about:blank means that the status code identifies the problem type.
        problem = api.Problem("about:blank", HTTPStatus(self.status).phrase, self.status, self.detail, self.code)
        body = msgspec.to_builtins(problem) | self.extensions
        return web.Response(
            status=self.status, body=json.dumps(body).encode(), content_type=PROBLEM_TYPE, headers=self.headers
        )

    def to_openai_response(self) -> web.Response:
        """Return the error as a response in OpenAI's format."""
        kind = "invalid_request_error" if self.status < 500 else "server_error"
        body = msgspec.to_builtins(api.OpenAiError(api.OpenAiErrorDetail(self.detail, kind, code=self.code)))
        return web.json_response(body, status=self.status, headers=self.headers)


def unknown_name_error(code: ProblemCode, name: str, detail: str) -> Problem:
    """Build the 400 error for an unknown parameter or field, whose `name` lets a newer client retry without it."""
    return Problem(400, detail, code=code, extensions={"parameter": name[:_PARAMETER_CHARS_MAX]})


def to_problem(error: Exception) -> Problem | None:
    """Map an expected exception to its HTTP error. Return None for an internal error."""
    if isinstance(error, Problem):
        return error
    if isinstance(error, EncoderUnavailable):
        seconds = max(1, math.ceil(error.retry_after_s))
        headers = {DELEGATE_HEADER: "never"} if isinstance(error, StaysHere) else {}
        headers["Retry-After"] = str(seconds)
        if isinstance(error, EncoderOverloaded):
            return Problem(503, error.detail, code=ProblemCode.ENCODER_OVERLOADED, headers=headers)
        return Problem(503, str(error), code=ProblemCode.ENCODER_UNAVAILABLE, headers=headers)
    if isinstance(error, InconclusiveMiss | RequestTimeout):
        headers = {"Retry-After": str(math.ceil(RETRY_S))}
        if isinstance(error, InconclusiveMiss):
            return Problem(504, error.detail, code=ProblemCode.INCONCLUSIVE_MISS, headers=headers)
        return Problem(504, str(error), headers=headers)
    for kind, (status, code) in _PROBLEM_BY_ERROR.items():
        if isinstance(error, kind):
            return Problem(status, str(error), code=code)
    if isinstance(error, web.HTTPMethodNotAllowed):
        allowed = ", ".join(sorted(error.allowed_methods))
        return Problem(405, f"this path only supports {allowed}", headers={"Allow": allowed})
    if isinstance(error, web.HTTPNotFound):
        return Problem(404, "no such path; /openapi.json lists them all", code=ProblemCode.UNKNOWN_PATH)
    if isinstance(error, web.HTTPException):
        return Problem(error.status, error.reason)
    if isinstance(error, HttpProcessingError | ClientPayloadError):
        return Problem(400, "the body ended early, or its chunks are malformed")
    return None


@web.middleware
async def handle_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Convert exceptions from `handler` into error responses. Unexpected ones are logged and become a 500."""
    try:
        return await handler(request)
    except ConnectionError:
        raise  # The client has disconnected.
    except Exception as error:
        problem = to_problem(error)
        if problem is None:
            _log.exception("%s %s failed", request.method, redact_for_log(request.path))
            problem = Problem(500, "internal error; see this node's log")
        response = problem.to_openai_response() if request.path.startswith(OPENAI_PATHS) else problem.to_response()
        if not request.content.is_eof():  # The connection cannot be reused while part of the body is outstanding.
            response.force_close()
        _drop_tracebacks(error)
        return response


def _drop_tracebacks(error: BaseException | None) -> None:
    """Break the cycles between exceptions and frames, which would keep a failed request's body until a full GC."""
    if error is not None and error.__traceback__ is not None:
        error.__traceback__ = None
        _drop_tracebacks(error.__cause__)
        _drop_tracebacks(error.__context__)


def add_common_headers(response: web.StreamResponse) -> None:
    """Add `COMMON_HEADERS` to `response`."""
    for name, value in COMMON_HEADERS.items():
        response.headers[name] = value


async def on_response_prepare(_request: web.Request, response: web.StreamResponse) -> None:
    """Add `COMMON_HEADERS` just before aiohttp sends a response."""
    add_common_headers(response)


def redact_for_log(text: str) -> str:
    """Truncate digests in `text` to eight digits and escape control characters."""
    return ascii(_DIGEST_DIGITS.sub(r"\1…", text[:500]))[1:-1]

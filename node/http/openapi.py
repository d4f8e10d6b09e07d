"""Describes the HTTP calls for programs, as OpenAPI 3.1. A test compares this with the routes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ...protocol.http import NAMESPACE_HEADER, BatchForm, Form
from ...protocol.keys import (
    DIGEST_BYTES,
    ENCODER_NAME_CHARS_MAX,
    ENCODER_NAME_PATTERN,
    ENCODER_VERSION_CHARS_MAX,
    FINGERPRINT_DIGITS_MIN,
    UNNAMED,
    VERSION_TEXT_CHARS_MAX,
)
from ...protocol.names import NAME_CHARS_MAX, PREFIX
from ...protocol.namespaces import SECRET_CHARS_MAX, SECRET_CHARS_MIN, SECRET_PATTERN
from ..status import EVICTION_REASONS
from .embeddings import INPUTS_MAX
from .image_checks import IMAGE_TYPES
from .query import GET_PARAMETERS, PARAMETERS, PUT_PARAMETERS, STREAM_CHARS_MAX, TIMEOUT_MS_MAX, WRITE_PARAMETERS
from .similar import COUNT_MAX, COUNT_USUAL, SIMILAR_PARAMETERS

_Json = dict[str, Any]

VERSION = "1.0.0"

_PROBLEMS = {
    400: "A digest, query or body is invalid",
    401: "The request comes from another machine, and lacks the cluster key's token",
    403: "The Host or Origin header names another site",
    404: "No node has it, or the encoder is unknown",
    406: "Accept names none of the offered media types",
    409: "Another version of the encoder is current, or its features have another length",
    413: "The body, the image's pixels or the answer exceed their limit",
    415: "The media type is not supported",
    422: "The body cannot be decoded as an image or tensor",
    429: "Too many large bodies at once",
    503: "No node can encode now, or too many requests are under way (Retry-After)",
    504: "No answer within timeout_ms, or some node that may hold the features did not answer (Retry-After)",
    507: "No node has room for it, or not durably",
}


def document() -> _Json:
    """The OpenAPI document."""
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "edgecache",
            "version": VERSION,
            "summary": "The features of an image, by its digest, from the nearest device that has them",
        },
        "paths": {
            "/v1/features/{digest}": {
                "parameters": [{"$ref": "#/components/parameters/digest"}],
                "get": _operation(
                    "getFeatures", "The features of an image by its digest", _features(), (404, 406, 409, 504)
                ),
                "head": _operation(
                    "hasFeatures", "Whether any node holds the features", _are_held(), (404, 406, 409, 504)
                ),
                "put": _operation(
                    "putFeatures", "Store features made elsewhere", _put_answer(), (409, 413, 415, 422, 429, 504, 507),
                    body={form.value: _BINARY for form in Form},
                ),
                "delete": _operation(
                    "deleteFeatures", "Forget them on every node; without an encoder, those of every encoder",
                    {"204": {"description": "Forgotten"}}, (404, 409, 504, 507),
                ),
            },
            "/v1/features/{digest}/similar": {
                "parameters": [{"$ref": "#/components/parameters/digest"}],
                "get": _operation(
                    "findSimilar", "The images whose features are nearest to this one's; source=local: on this node",
                    _json("Digests and cosines, the nearest first", {"$ref": "#/components/schemas/Similar"}),
                    (404, 409, 504),
                ),
            },
            "/v1/features": {
                "post": _operation(
                    "encodeImage", "The features of an image; a node encodes it if no node has them", _features(),
                    (404, 406, 409, 413, 415, 422, 429, 504, 507),
                    body=dict.fromkeys(IMAGE_TYPES, _BINARY),
                )
            },
            "/v1/features:batchGet": {
                "post": _operation(
                    "getManyFeatures", "One safetensors file, a tensor per digest, the missing ones in its metadata",
                    _described("The features", {form.value: _BINARY for form in BatchForm}),
                    (404, 406, 409, 413, 415, 504),
                    body={"application/json": {"schema": {"$ref": "#/components/schemas/Digests"}}},
                )
            },
            "/v1/embeddings": {
                "post": {
                    "operationId": "createEmbeddings",
                    "summary": "A vector for each picture or text, in the form of OpenAI's interface",
                    "parameters": [{"$ref": "#/components/parameters/namespace"}],
                    "requestBody": {
                        "required": True,
                        "content": {"application/json": {"schema": {"$ref": "#/components/schemas/Inputs"}}},
                    },
                    "responses": _json("The vectors", {"$ref": "#/components/schemas/Embeddings"})
                    | _openai_errors((400, 401, 403, 404, 409, 413, 415, 429, 503, 504)),
                }
            },
            "/v1/models": _get(
                "listModels", "The encoders, in the form of OpenAI's interface", _json("The list", _OBJECT),
                errors=_openai_errors,
            ),
            "/v1/invalidations": {
                "post": _operation(
                    "invalidate", "Make a version current, clear an encoder, or forget images",
                    _json("How many entries were dropped", _FORGOTTEN),
                    (404, 413, 415, 504),
                    body={"application/json": {"schema": {"$ref": "#/components/schemas/Invalidation"}}},
                )
            },
            "/v1/members": _get(
                "getMembers",
                "Each member with its encoder and counters; null for a member that does not answer within a second",
                _json("The members", _OBJECT),
            ),
            "/v1/cluster": _get("getCluster", "This node, the members and the ring", _json("The cluster", _OBJECT)),
            "/v1/stats": _get(
                "getStats", "What this node has counted", _json("The counters", {"$ref": "#/components/schemas/Stats"})
            ),
            "/healthz": _get("isAlive", "Whether the node is alive", _json("It is", _OBJECT), ()),
            "/readyz": _get(
                "isServing", "Whether requests should be sent here", _json("Serving, or degraded", _OBJECT), (401, 503)
            ),
            "/metrics": _get("getMetrics", "Prometheus", _described("Metrics", {"text/plain": _TEXT})),
            "/openapi.json": _get("getOpenApi", "This document", _json("OpenAPI 3.1", _OBJECT)),
            "/": _get("getDashboard", "The dashboard", _described("A page", {"text/html": _TEXT})),
        },
        "security": [{}, {"clusterKey": []}],
        "components": {
            "parameters": _PARAMETERS,
            "schemas": _SCHEMAS,
            "responses": _problem_responses(),
            "securitySchemes": {"clusterKey": _TOKEN},
        },
    }  # fmt: skip


_TEXT: _Json = {"schema": {"type": "string"}}
_OBJECT: _Json = {"type": "object"}
_FORGOTTEN: _Json = {
    "type": "object",
    "properties": {
        "forgotten": {"type": "integer"},
        "current": {"type": "boolean", "description": "False if no node runs the version yet; then nothing is dropped"},
        "detail": {"type": "string", "description": "An explanation if `current` is false"},
    },
}
_BINARY: _Json = {"schema": {"type": "string", "contentMediaType": "application/octet-stream", "minLength": 1}}
_DIGEST: _Json = {"type": "string", "pattern": "^(sha256:)?[0-9a-fA-F]{64}$"}
_ASKED: _Json = {
    "anyOf": [
        _DIGEST,
        {
            "type": "string",
            "pattern": f"^{PREFIX}[^ ]",
            "maxLength": len(PREFIX) + NAME_CHARS_MAX,
            "description": "A name of your own, such as name:shelf-17/2026-12-17; in a path, write each / as %2F",
        },
    ]
}
_NAME: _Json = {
    "type": "string",
    "minLength": 1,
    "maxLength": ENCODER_NAME_CHARS_MAX,
    "pattern": f"^{ENCODER_NAME_PATTERN}$",
}
_VERSION: _Json = {
    "type": "string",
    "minLength": 1,
    "maxLength": VERSION_TEXT_CHARS_MAX,
    "pattern": f"^[!-~]{{1,{ENCODER_VERSION_CHARS_MAX}}}"
    f"(~[0-9a-fA-F]{{{FINGERPRINT_DIGITS_MIN},{2 * DIGEST_BYTES}}})?$",
    "description": f"At most {ENCODER_VERSION_CHARS_MAX} characters. If two encoders share name and version, append ~ "
    f"and the first digits of the fingerprint, at least {FINGERPRINT_DIGITS_MIN}",
}
_DIGESTS: _Json = {"type": "array", "items": _ASKED, "minItems": 1, "maxItems": 1024}

_TOKEN: _Json = {
    "type": "http",
    "scheme": "bearer",
    "description": "The output of edgecache key token FILE. A node with a cluster key requires it from other machines",
}

_PARAMETERS: _Json = {
    "digest": {"name": "digest", "in": "path", "required": True, "schema": _ASKED},
    "fill": {
        "name": "EdgeCache-Fill",
        "in": "header",
        "description": "The digest and the encoder determine these features, so only the replicas need to be contacted",
        "schema": {"type": "boolean"},
    },
    "prefer": {
        "name": "Prefer",
        "in": "header",
        "description": "wait=SECONDS: how long to wait for silent nodes that may hold the features (RFC 7240)",
        "schema": {"type": "string"},
        "example": "wait=0",
    },
    "namespace": {
        "name": NAMESPACE_HEADER,
        "in": "header",
        "description": "A secret. Features stored with it can only be found with it",
        "schema": {
            "type": "string",
            "minLength": SECRET_CHARS_MIN,
            "maxLength": SECRET_CHARS_MAX,
            "pattern": f"^{SECRET_PATTERN}$",
        },
    },
    "encoder": {
        "name": "encoder",
        "in": "query",
        "description": "The encoder that made the features (default: the node's own). Features put without an encoder "
        f"are stored as {UNNAMED!r}, and answer only requests without an encoder",
        "schema": _NAME,
    },
    "version": {"name": "version", "in": "query", "schema": _VERSION},
    "source": {"name": "source", "in": "query", "schema": {"enum": ["any", "local", "cluster"], "default": "any"}},
    "min_fidelity": {"name": "min_fidelity", "in": "query", "schema": {"type": "number", "minimum": 0, "maximum": 1}},
    "exact": {
        "name": "exact",
        "in": "query",
        "description": "Only features that equal their encoder's output bit for bit; in a put, store them exactly",
        "schema": {"type": "boolean", "default": False},
    },
    "timeout_ms": {
        "name": "timeout_ms",
        "in": "query",
        "schema": {"type": "integer", "minimum": 1, "maximum": TIMEOUT_MS_MAX},
    },
    "stream": {
        "name": "stream",
        "in": "query",
        "description": "The camera or program whose requests follow each other, for prefetching and eviction (default: "
        "the client's address). Printable characters",
        "schema": {
            "type": "string",
            "minLength": 1,
            "maxLength": STREAM_CHARS_MAX,
            "pattern": r"^[^\u0000-\u001f\u007f-\u009f]+$",
        },
    },
    "reuse": {
        "name": "reuse",
        "in": "query",
        "description": "Accept features of an earlier image to which a link leads, if the link promises at least this "
        "cosine to the image's own; with reused_from, the promise of the new link",
        "schema": {"type": "number", "minimum": 0, "maximum": 1},
    },
    "reused_from": {
        "name": "reused_from",
        "in": "query",
        "description": "Put a link to the features of this earlier image instead of features; the body is empty then",
        "schema": _ASKED,
    },
    "k": {
        "name": "k",
        "in": "query",
        "description": "How many similar images to name",
        "schema": {"type": "integer", "minimum": 1, "maximum": COUNT_MAX, "default": COUNT_USUAL},
    },
    "durable": {
        "name": "durable",
        "in": "query",
        "description": "Answer only when the change would survive a power cut on this node's disk; 507 if it cannot",
        "schema": {"type": "boolean", "default": False},
    },
}

_COUNT: _Json = {"type": "integer", "minimum": 0}
_SHARE: _Json = {"type": ["number", "null"], "minimum": 0, "maximum": 1}


def _each(names: tuple[str, ...], schema: _Json, description: str) -> _Json:
    return {"type": "object", "description": description, "properties": dict.fromkeys(names, schema)}


_TIERS = ("memory", "disk", "peer", "cloud")
_STATS: _Json = {
    "description": "Counters since the node started, and the contents of its tiers now; answers may have more fields",
    "type": "object",
    "properties": {
        **dict.fromkeys(
            (
                "requests", "misses", "encodes", "coalesced", "puts", "moved", "evictions", "bytes_in", "bytes_out",
                "items", "used_bytes", "capacity_bytes", "given_bytes", "resident_bytes", "pinned_bytes",
            ),
            _COUNT,
        ),
        "encode_ms": {"type": ["number", "null"], "description": "What an image takes to encode here; null: unknown"},
        "hits": _each(_TIERS, _COUNT, "Requests that each tier answered"),
        "hit_ratio": {**_SHARE, "description": "The share of all requests that some tier answered"},
        "hit_ratios": _each(_TIERS, _SHARE, "The share of all requests that each tier answered"),
        "evictions_by_reason": _each(EVICTION_REASONS, _COUNT, "Features that left memory, by reason"),
        "utilisation": {**_SHARE, "description": "The share of memory's capacity that features take"},
        "eviction": {
            "description": "The state of the eviction policy",
            "type": "object",
            "properties": {
                "k": {"type": "integer", "minimum": 1},
                "leader": {"type": "string"},
                "regret": {"type": "number", "minimum": 0},
                "scene_changes": _COUNT,
                "importance": {
                    "description": "The weights of frequency, uniqueness and cost",
                    "type": "array",
                    "items": {"type": "number"},
                },
            },
        },
        "prefetch": _each(("sequence", "hour"), {"$ref": "#/components/schemas/Forecast"}, "Outcomes of prefetching"),
        "tiers": _each(("disk", "cloud"), {"type": "object"}, "Contents and counters of the tiers below memory"),
    },
}  # fmt: skip

_SCHEMAS: _Json = {
    "Stats": _STATS,
    "Forecast": {
        "type": "object",
        "properties": {
            **dict.fromkeys(("issued", "used", "wasted", "absent", "skipped"), _COUNT),
            "precision": {**_SHARE, "description": "The share of recent prefetches that were requested in time"},
            "pays": {"type": "boolean", "description": "Whether the node goes on prefetching by this forecast"},
        },
    },
    "Digests": {
        "type": "object",
        "properties": {"digests": _DIGESTS},
        "required": ["digests"],
        "additionalProperties": False,
    },
    "Invalidation": {
        "oneOf": [
            {"$ref": "#/components/schemas/Digests"},
            {
                "type": "object",
                "properties": {
                    "encoder": _NAME,
                    "version": {**_VERSION, "type": ["string", "integer"]},
                    "now": {"type": "boolean", "description": "Even if no node runs that version yet"},
                    "known": {"type": "boolean", "description": "Refuse a name that is unknown but like a known one"},
                    "clear": {"type": "boolean", "description": "Delete the features of all versions instead"},
                },
                "required": ["encoder"],
                "additionalProperties": False,
            },
        ]
    },
    "Stored": {
        "type": "object",
        "properties": {
            "digest": _DIGEST,
            "encoder": _NAME,
            "version": _VERSION,
            "tokens": {"type": "integer"},
            "dim": {"type": "integer"},
            "codec": {"enum": ["int8", "float16", "bfloat16", "float32"]},
            "fidelity": {"type": "number"},
            "copies": {"type": "integer"},
            "warning": {"type": "string"},
        },
    },
    "Similar": {
        "type": "object",
        "properties": {
            "digest": _DIGEST,
            "encoder": _NAME,
            "version": _VERSION,
            "node": {"type": "string"},
            "compared": {
                **_COUNT,
                "description": "How many images of this encoder were compared, on all nodes",
            },
            "unread": {**_COUNT, "description": "How many were not, since their features are still being read"},
            "asked": {**_COUNT, "description": "How many other members were asked"},
            "answered": {**_COUNT, "description": "How many of them answered in time"},
            "similar": {
                "type": "array",
                "items": {
                    "type": "object",
                    "properties": {"digest": _DIGEST, "cosine": {"type": "number", "minimum": -1, "maximum": 1}},
                },
            },
        },
    },
    "Inputs": {
        "type": "object",
        "properties": {
            "input": {
                "description": "A picture as data:image/jpeg;base64,..., or a text; or a list of them",
                "anyOf": [{"type": "string"}, {"type": "array", "items": {}, "minItems": 1, "maxItems": INPUTS_MAX}],
            },
            "messages": {
                "type": "array",
                "items": _OBJECT,
                "description": "Instead of input: a conversation of one picture or text, as vLLM has it",
            },
            "model": {"type": "string", "description": "NAME or NAME@VERSION of an encoder (default: the node's own)"},
            "encoding_format": {"enum": ["float", "base64", None], "default": "float"},
            "dimensions": {"type": ["integer", "null"], "description": "If given, those that the encoder makes"},
        },
    },
    "Embeddings": {
        "type": "object",
        "properties": {
            "object": {"const": "list"},
            "model": {"type": "string"},
            "data": {
                "type": "array",
                "items": {
                    "type": "object",
                    "properties": {
                        "object": {"const": "embedding"},
                        "index": _COUNT,
                        "embedding": {
                            "description": "Numbers, or little-endian float32 in base64",
                            "anyOf": [{"type": "array", "items": {"type": "number"}}, {"type": "string"}],
                        },
                    },
                },
            },
            "usage": {"type": "object", "properties": dict.fromkeys(("prompt_tokens", "total_tokens"), _COUNT)},
        },
    },
    "OpenAiError": {
        "type": "object",
        "properties": {
            "error": {
                "type": "object",
                "properties": {
                    "message": {"type": "string"},
                    "type": {"type": "string"},
                    "param": {"type": ["string", "null"]},
                    "code": {"type": ["string", "null"]},
                },
            }
        },
    },
    "Problem": {
        "description": "RFC 9457 problem details",
        "type": "object",
        "properties": {
            "type": {"type": "string", "format": "uri-reference"},
            "title": {"type": "string"},
            "status": {"type": "integer"},
            "detail": {"type": "string"},
        },
        "required": ["type", "title", "status", "detail"],
    },
}


_WRITES = ("putFeatures", "encodeImage", "deleteFeatures")
_READS = ("getFeatures", "hasFeatures", "getManyFeatures", "findSimilar")


_QUERIES = {"getFeatures": GET_PARAMETERS, "putFeatures": PUT_PARAMETERS, "findSimilar": SIMILAR_PARAMETERS}


def _operation(name: str, summary: str, answers: _Json, problems: tuple[int, ...], body: _Json | None = None) -> _Json:
    """One call about features. All take the same query, and all but one a namespace; writing ones take `durable`."""
    operation: _Json = {
        "operationId": name,
        "summary": summary,
        "parameters": [
            {"$ref": f"#/components/parameters/{parameter}"}
            for parameter in (
                *(("namespace",) if name != "findSimilar" else ()),
                *(("prefer",) if name in _READS else ()),
                *(("fill",) if name == "putFeatures" else ()),
                *_QUERIES.get(name, WRITE_PARAMETERS if name in _WRITES else PARAMETERS),
            )
        ],
        "responses": answers | _references((400, 401, 403, 503, *problems)),
    }
    if body is not None:
        operation["requestBody"] = {"required": True, "content": body}
    return operation


def _get(
    name: str,
    summary: str,
    answers: _Json,
    problems: tuple[int, ...] = (401,),
    errors: Callable[[tuple[int, ...]], _Json] | None = None,
) -> _Json:
    """A path that takes GET and HEAD."""
    responses = answers | (errors or _references)((403, *problems))
    return {
        "get": {"operationId": name, "summary": summary, "responses": responses},
        "head": {"operationId": f"{name}Head", "summary": summary, "responses": responses},
    }


def _features() -> _Json:
    answer = _described("The features", {form.value: _BINARY for form in Form})
    answer["200"]["headers"] = {
        name: {"schema": {"type": "string"}, "description": what}
        for name, what in {
            "ETag": "The tag of these features in this media type",
            "EdgeCache-Digest": "The digest of the image",
            "EdgeCache-Encoder": "NAME@VERSION",
            "EdgeCache-Source": "memory, disk, peer, cloud or encoder",
            "EdgeCache-Node": "The node that held or made them, percent-encoded",
            "EdgeCache-Codec": "The type in which they are stored: int8, float16, bfloat16 or float32",
            "EdgeCache-Fidelity": "How close they are to the encoder's output: the cosine of the worst token, with "
            "each channel centred and scaled",
            "EdgeCache-Note": "The names in their note, percent-encoded; application/vnd.safetensors contains the note",
            "EdgeCache-Converted-From": "NAME@VERSION of the older features that a fitted map converted, if any",
            "EdgeCache-Reused-From": "The earlier image whose features these are, if the request allowed that by reuse",
            "Server-Timing": "The time that each step took, in milliseconds",
        }.items()
    }
    return answer | {"304": {"description": "Unchanged: If-None-Match names their ETag"}}


def _are_held() -> _Json:
    answer = _features()
    del answer["200"]["content"]
    answer["200"]["description"] = (
        "Some node holds them. ETag, Content-Length, EdgeCache-Codec and EdgeCache-Fidelity depend on the features "
        "themselves: they are present if this node has those in memory, or had to fetch them for min_fidelity"
    )
    return answer


def _put_answer() -> _Json:
    schema = {"$ref": "#/components/schemas/Stored"}
    return {"201": {"description": "Stored", "content": {"application/json": {"schema": schema}}}}


def _json(description: str, schema: _Json) -> _Json:
    return _described(description, {"application/json": {"schema": schema}})


def _described(description: str, content: _Json | None = None) -> _Json:
    answer: _Json = {"description": description}
    if content is not None:
        answer["content"] = content
    return {"200": answer}


def _references(statuses: tuple[int, ...]) -> _Json:
    return {str(status): {"$ref": f"#/components/responses/{status}"} for status in statuses}


def _openai_errors(statuses: tuple[int, ...]) -> _Json:
    content = {"application/json": {"schema": {"$ref": "#/components/schemas/OpenAiError"}}}
    return {str(status): {"description": _PROBLEMS[status], "content": content} for status in statuses}


def _problem_responses() -> _Json:
    content = {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}}
    return {str(status): {"description": what, "content": content} for status, what in _PROBLEMS.items()}

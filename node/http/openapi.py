"""Describes the HTTP calls for programs, as OpenAPI 3.1. A test compares this with the routes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from ...protocol import api
from ...protocol.http import NAMESPACE_HEADER, BatchForm, Form
from ...protocol.keys import (
    UNNAMED,
)
from ...protocol.namespaces import SECRET_CHARS_MAX, SECRET_CHARS_MIN, SECRET_PATTERN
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
                    _json("Digests and cosines, the nearest first", _ref(api.Similar)),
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
                    body={"application/json": {"schema": _ref(api.Digests)}},
                )
            },
            "/v1/embeddings": {
                "post": {
                    "operationId": "createEmbeddings",
                    "summary": "A vector for each picture or text, in the form of OpenAI's interface",
                    "parameters": [{"$ref": "#/components/parameters/namespace"}],
                    "requestBody": {
                        "required": True,
                        "content": {"application/json": {"schema": _ref(api.Inputs)}},
                    },
                    "responses": _json("The vectors", _ref(api.Embeddings))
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
                    _json("How many entries were dropped", _ref(api.InvalidationResult)),
                    (404, 413, 415, 504),
                    body={"application/json": {"schema": _ref(api.Invalidation)}},
                )
            },
            "/v1/members": _get(
                "getMembers",
                "Each member with its encoder and counters; null for a member that does not answer within a second",
                _json("The members", _OBJECT),
            ),
            "/v1/cluster": _get(
                "getCluster", "Get this node, the members and the ring", _json("The cluster", _ref(api.ClusterInfo))
            ),
            "/v1/stats": _get(
                "getStats", "What this node has counted", _json("The counters", _ref(api.Stats))
            ),
            "/healthz": _get("isAlive", "Whether the node is alive", _json("It is", _OBJECT), ()),
            "/readyz": _get(
                "isServing", "Check readiness", _json("Serving or degraded", _ref(api.Readiness)), (401, 503)
            ),
            "/metrics": _get("getMetrics", "Prometheus", _described("Metrics", {"text/plain": _TEXT})),
            "/openapi.json": _get("getOpenApi", "This document", _json("OpenAPI 3.1", _OBJECT)),
            "/": _get("getDashboard", "The dashboard", _described("A page", {"text/html": _TEXT})),
        },
        "security": [{}, {"clusterKey": []}],
        "components": {
            "parameters": _PARAMETERS,
            "schemas": _build_schemas(),
            "responses": _problem_responses(),
            "securitySchemes": {"clusterKey": _TOKEN},
        },
    }  # fmt: skip


_TEXT: _Json = {"schema": {"type": "string"}}
_OBJECT: _Json = {"type": "object"}
_BINARY: _Json = {"schema": {"type": "string", "contentMediaType": "application/octet-stream", "minLength": 1}}
_DIGEST_OR_NAME = msgspec.json.schema(api.DigestOrName)

_TOKEN: _Json = {
    "type": "http",
    "scheme": "bearer",
    "description": "The output of edgecache key token FILE. A node with a cluster key requires it from other machines",
}

_PARAMETERS: _Json = {
    "digest": {"name": "digest", "in": "path", "required": True, "schema": _DIGEST_OR_NAME},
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
        "schema": msgspec.json.schema(api.EncoderName),
    },
    "version": {"name": "version", "in": "query", "schema": msgspec.json.schema(api.EncoderVersion)},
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
        "schema": _DIGEST_OR_NAME,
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

_REF_TEMPLATE = "#/components/schemas/{name}"
_BODIES = (
    api.ClusterInfo, api.Digests, api.Embeddings, api.Inputs, api.Invalidation, api.InvalidationResult,
    api.OpenAiError, api.Problem, api.Readiness, api.Similar, api.Stats, api.Stored,
)  # fmt: skip

_WRITES = ("putFeatures", "encodeImage", "deleteFeatures")
_READS = ("getFeatures", "hasFeatures", "getManyFeatures", "findSimilar")


_QUERIES = {"getFeatures": GET_PARAMETERS, "putFeatures": PUT_PARAMETERS, "findSimilar": SIMILAR_PARAMETERS}


def _build_schemas() -> _Json:
    """Generate the JSON Schema of every request and response body from its struct."""
    _, schemas = msgspec.json.schema_components(_BODIES, ref_template=_REF_TEMPLATE)
    for schema in schemas.values():
        for field in schema["properties"].values():
            if field.get("default") == "" or "$ref" in field:  # These defaults only mark a field as absent.
                field.pop("default", None)
    schemas["Invalidation"]["oneOf"] = [{"required": ["digests"]}, {"required": ["encoder"]}]
    return schemas


def _ref(body: type[msgspec.Struct]) -> _Json:
    """Return a reference to the schema of `body`."""
    return {"$ref": _REF_TEMPLATE.format(name=body.__name__)}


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
    schema = _ref(api.Stored)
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
    content = {"application/json": {"schema": _ref(api.OpenAiError)}}
    return {str(status): {"description": _PROBLEMS[status], "content": content} for status in statuses}


def _problem_responses() -> _Json:
    content = {"application/problem+json": {"schema": _ref(api.Problem)}}
    return {str(status): {"description": what, "content": content} for status, what in _PROBLEMS.items()}

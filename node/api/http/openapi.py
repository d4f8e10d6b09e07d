"""The OpenAPI 3.1 document. Schemas are generated from `protocol/api.py`, and a test compares paths with routes.

Client generators omit operations that they cannot express, so the document keeps to what they all support: bodies are
JSON or `application/octet-stream`, arrays have `items`, and responses to HEAD have no content.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from ....compat import StrEnum
from ....protocol import api
from ....protocol.http import (
    CLOCK_HEADER,
    FENCE_HEADER,
    MODEL_TIME_HEADER,
    NAMESPACE_HEADER,
    PATIENCE_HEADER,
    PRIORITY_BULK,
    PRIORITY_HEADER,
    PRIORITY_INTERACTIVE,
    SINCE_HEADER,
    TIMEOUT_HEADER,
    TIMEOUT_MS_MAX,
    UNBOUND_BATCH,
    BatchMediaType,
    MediaType,
)
from ....protocol.keys import UNNAMED
from ....protocol.listing import PAGE_ENTRIES_MAX, EntryPage, ImportResult, ListingMediaType
from ....protocol.namespaces import SECRET_CHARS_MAX, SECRET_CHARS_MIN, SECRET_PATTERN
from ....protocol.payload import STAMP_MAX
from ....protocol.short_digests import SHORT_DIGEST_PATTERN
from ....protocol.states import HOLDER_HEADER, PIECE_BYTES_MAX, TOTAL_HEADER
from .bodies import OCTET_STREAM
from .entries import IMPORT_PARAMETERS, LIST_PARAMETERS
from .image_checks import IMAGE_TYPES
from .query import (
    BATCH_DELETE_PARAMETERS,
    BATCH_HEAD_PARAMETERS,
    BATCH_PUT_PARAMETERS,
    GET_PARAMETERS,
    PARAMETERS,
    PUT_PARAMETERS,
    STREAM_CHARS_MAX,
    WRITE_PARAMETERS,
)
from .similar import COUNT_DEFAULT, COUNT_MAX, SIMILAR_PARAMETERS, TEXT_SEARCH_PARAMETERS, UNLABEL_PARAMETERS
from .states import GET_STATE_PARAMETERS, PUT_STATE_PARAMETERS

_Json = dict[str, Any]

VERSION = "1.0.0"

_PROBLEMS = {
    400: "A digest, query or body is invalid",
    401: "The request lacks a token of the cluster key",
    403: "The Host or Origin header is foreign, the user or token is not permitted this, or HTTPS is required",
    404: "No node holds the features, or the encoder is unknown",
    406: "The Accept header matches no supported media type",
    409: "Another encoder version is current, the feature dimension does not match, or the image has too many labels",
    412: "The fence has expired; send the write again with a new one",
    413: "The body, the image's pixel count or the response exceeds its limit",
    415: "The media type is not supported",
    422: "The body cannot be decoded as an image or tensor",
    429: "Too many large uploads are in flight",
    503: "No encoder is available, or too many requests are in flight (see Retry-After)",
    504: "The request timed out, or a node that may hold the features did not respond (see Retry-After)",
    507: "No node has enough free space, or the write could not be saved",
}


def document() -> _Json:
    """Build the OpenAPI document."""
    described: _Json = {
        "openapi": "3.1.0",
        "info": {
            "title": "edgecache",
            "version": VERSION,
            "summary": "A distributed cache that serves image features by digest from the nearest device",
        },
        "paths": {
            "/v1/features/{digest}": {
                "parameters": [{"$ref": "#/components/parameters/digest"}],
                "get": _operation(
                    "getFeatures", "Get an image's features by digest", _feature_responses(), (404, 406, 409, 504)
                ),
                "head": _operation(
                    "hasFeatures", "Check for cached features", _head_responses(), (404, 406, 409, 504)
                ),
                "put": _operation(
                    "putFeatures", "Store features", _put_responses(), (404, 409, 413, 415, 422, 429, 504, 507),
                    body=_binary("An npy or safetensors file with one array of shape (tokens, width)"),
                ),
                "delete": _operation(
                    "deleteFeatures", "Delete features on every node, for all encoders unless one is given",
                    {"204": {"description": f"Deleted, or only recorded if {api.DELETED_HEADER} is 0"}},
                    (404, 409, 504, 507),
                ),
            },
            "/v1/features/{digest}/similar": {
                "parameters": [{"$ref": "#/components/parameters/digest"}],
                "get": _operation(
                    "findSimilar", "Find similar images in the cluster, or on this node with source=local",
                    _ok_json("Digests and cosine similarities, most similar first", _ref(api.Similar)),
                    (404, 409, 504),
                ),
            },
            "/v1/features/{digest}/labels": {
                "parameters": [{"$ref": "#/components/parameters/digest"}],
                "post": _operation(
                    "addLabel", "Record an image's file name, or its camera and time, for similarity search",
                    {"204": {"description": "Stored"}}, (404, 409, 413, 415, 429, 504, 507),
                    body={"application/json": {"schema": _ref(api.NewLabel)}},
                ),
                "delete": _operation(
                    "removeLabels", "Remove an image's labels that have the given name, camera and URI",
                    {"204": {"description": "No such label remains"}}, (404, 409, 504),
                ),
            },
            "/v1/features:batchLabel": {
                "post": _operation(
                    "addManyLabels", "Add a label to each of several images",
                    _ok_json("A status for each label", _ref(api.LabelStatuses)), (413, 415, 429, 504),
                    body={"application/json": {"schema": _ref(api.NewLabels)}},
                ),
            },
            "/v1/similar": {
                "get": _operation(
                    "searchByText", "Find the images that best match a text",
                    _ok_json("Digests and cosine similarities, most similar first", _ref(api.Similar)),
                    (404, 409, 415, 422, 504),
                ),
                "post": _operation(
                    "searchByImage", "Find images similar to the one in the body, which does not become a result",
                    _ok_json("Digests and cosine similarities, most similar first", _ref(api.Similar)),
                    (404, 409, 413, 415, 422, 429, 504),
                    body=_image_body(),
                ),
            },
            "/v1/features": {
                "post": _operation(
                    "encodeImage", "Get an image's features, encoding it on a miss", _feature_responses(),
                    (404, 406, 409, 413, 415, 422, 429, 504, 507),
                    body=_image_body(),
                )
            },
            "/v1/features:batchGet": {
                "post": _operation(
                    "getManyFeatures", "Get a safetensors file with one tensor per digest; its metadata lists misses",
                    _ok("The features", _negotiated(BatchMediaType)),
                    (404, 406, 409, 413, 415, 429, 504),
                    body={"application/json": {"schema": _ref(api.Digests)}},
                )
            },
            "/v1/features:batchHead": {
                "post": _operation(
                    "hasManyFeatures", "Check several images for cached features, without waiting for silent nodes",
                    _ok_json("Where the features are", _ref(api.Locations)),
                    (404, 409, 413, 415, 429, 504),
                    body={"application/json": {"schema": _ref(api.Digests)}},
                )
            },
            "/v1/features:batchDelete": {
                "post": _operation(
                    "deleteManyFeatures", "Delete the features of several images as one write",
                    _ok_json("Which images had features", _ref(api.Deletions)),
                    (404, 409, 413, 415, 429, 504),
                    body={"application/json": {"schema": _ref(api.Digests)}},
                )
            },
            "/v1/features:batchPut": {
                "post": _operation(
                    "putManyFeatures", "Store up to 256 quantized entries as one write",
                    _ok_json("The number of copies of each entry", _ref(api.StoredBatch)),
                    (409, 413, 415, 422, 429, 504, 507),
                    body=_binary(f"A batch in the format {UNBOUND_BATCH}"),
                )
            },
            "/v1/entries": {
                "get": _operation(
                    "listEntries", "Get one page of the entries of all members",
                    _ok_json(f"The page, with payloads if Accept is {ListingMediaType.FRAMES}", _ref(EntryPage)),
                    (404, 406, 409, 429, 504),
                ),
                "post": _operation(
                    "importEntries", "Store up to 256 exported entries of one encoder, with their labels",
                    _ok_json("The number of entries with each outcome", _ref(ImportResult)),
                    (409, 413, 415, 422, 429, 504),
                    body=_binary(f"Payloads in the format {ListingMediaType.FRAMES}"),
                ),
            },
            "/v1/states/{digest}": {
                "parameters": [{"$ref": "#/components/parameters/digest"}],
                "get": _operation(
                    "getStatePiece", "Get a range of a language model's shared state from any member",
                    _ok(f"The range. {TOTAL_HEADER} and {HOLDER_HEADER} describe the state", _binary("Opaque bytes")),
                    (404,),
                ),
                "put": _operation(
                    "putState", "Store a language model's state on this node's disk",
                    {"204": {"description": "The state is on the disk"}}, (413, 429, 504, 507),
                    body=_binary("An encrypted state"),
                ),
            },
            "/v1/embeddings": {
                "post": {
                    "operationId": "createEmbeddings",
                    "summary": "Embed images, cached images or texts (OpenAI-compatible)",
                    "parameters": [
                        {"$ref": f"#/components/parameters/{name}"} for name in ("namespace", "priority", "patience")
                    ],
                    "requestBody": {
                        "required": True,
                        "content": {"application/json": {"schema": _ref(api.Inputs)}},
                    },
                    "responses": _ok_json("The vectors, whose encoder EdgeCache-Encoder names", _ref(api.Embeddings))
                    | _openai_errors((400, 401, 403, 404, 409, 413, 415, 429, 503, 504)),
                }
            },
            "/v1/models": _get_path(
                "listModels", "List the encoders (OpenAI-compatible)", _ok_json("The list", _OBJECT),
                errors=_openai_errors,
            ),
            "/v1/models/{model}": _get_path(
                "getModel", "Describe one encoder (OpenAI-compatible)", _ok_json("The encoder", _OBJECT), (401, 404),
                errors=_openai_errors,
            ) | {"parameters": [{"name": "model", "in": "path", "required": True, "schema": {"type": "string"}}]},
            "/v1/invalidations": {
                "post": _operation(
                    "invalidate", "Make a version current, cancel that, clear an encoder, or delete images",
                    _ok_json("The number of entries deleted", _ref(api.InvalidationResult)),
                    (404, 413, 415, 429, 504),
                    body={"application/json": {"schema": _ref(api.Invalidation)}},
                )
            },
            "/v1/origins": {
                "post": {
                    "operationId": "reportOrigin",
                    "summary": "Tell the node whether the program that runs a cached function has been edited",
                    "requestBody": {
                        "required": True,
                        "content": {"application/json": {"schema": _ref(api.OriginReport)}},
                    },
                    "responses": {"204": {"description": "Noted"}} | _problem_refs((400, 401, 403, 413, 415, 503)),
                }
            },
            "/v1/members": _get_path(
                "getMembers",
                "List the members with their encoders and counters, which are null after a one-second timeout",
                _ok_json("The members", _OBJECT),
            ) | {
                "delete": {
                    "operationId": "retireMember",
                    "summary": "Forget a stopped member, so that listings no longer wait for it",
                    "parameters": [{"name": "name", "in": "query", "required": True, "schema": {"type": "string"}}],
                    "responses": _ok_json("The number of members", _OBJECT) | _problem_refs((400, 401, 403)),
                }
            },
            "/v1/fleet": _get_path(
                "getFleet", "Get the health, totals and last hour of all members", _ok_json("The fleet", _OBJECT)
            ),
            "/v1/cluster": _get_path(
                "getCluster", "Get this node, the members and the ring", _ok_json("The cluster", _ref(api.ClusterInfo))
            ),
            "/v1/stats": _get_path(
                "getStats", "Get the counters", _ok_json("The counters", _ref(api.Stats))
            ),
            "/v1/stats/reused": {
                "post": {
                    "operationId": "reportReuse",
                    "summary": "Count the frames that a stream has served from an earlier frame's features",
                    "requestBody": {
                        "required": True,
                        "content": {"application/json": {"schema": _ref(api.ReusedFrames)}},
                    },
                    "responses": {"204": {"description": "Counted"}} | _problem_refs((400, 401, 403, 413, 415, 503)),
                }
            },
            "/healthz": _get_path("isAlive", "Check liveness", _ok_json("The node is alive", _OBJECT), ()),
            "/readyz": _get_path(
                "isServing", "Check readiness", _ok_json("Serving or degraded", _ref(api.Readiness)), (401, 503)
            ),
            "/metrics": _get_path("getMetrics", "Get Prometheus metrics", _ok("Metrics", {"text/plain": _TEXT})),
            "/openapi.json": _get_path("getOpenApi", "Get this document", _ok_json("OpenAPI 3.1", _OBJECT)),
            "/": _get_path("getDashboard", "Get the dashboard", _ok("A page", {"text/html": _TEXT})),
        },
        "security": [{}, {"clusterKey": []}],
        "components": {
            "parameters": _PARAMETERS,
            "schemas": _build_schemas(),
            "responses": _problem_responses(),
            "securitySchemes": {"clusterKey": _TOKEN},
        },
    }  # fmt: skip
    for path in described["paths"].values():
        if "head" in path:
            path["head"]["responses"] = _without_content(path["head"]["responses"])
    return described


_TEXT: _Json = {"schema": {"type": "string"}}
_OBJECT: _Json = {"type": "object"}
_DIGEST_OR_NAME = msgspec.json.schema(api.DigestOrName)
_SHORT_DIGEST: _Json = {
    "type": "string",
    "pattern": f"^{SHORT_DIGEST_PATTERN}$",
    "description": "The start of a digest, only for GET and HEAD outside a namespace",
}
_PATH_DIGEST: _Json = _DIGEST_OR_NAME | {"anyOf": [*_DIGEST_OR_NAME["anyOf"], _SHORT_DIGEST]}

_TOKEN: _Json = {
    "type": "http",
    "scheme": "bearer",
    "description": "The output of edgecache key token FILE. A node with a cluster key requires it, even on loopback",
}

_PARAMETERS: _Json = {
    "digest": {"name": "digest", "in": "path", "required": True, "schema": _PATH_DIGEST},
    "fill": {
        "name": "EdgeCache-Fill",
        "in": "header",
        "description": "The digest and the encoder determine these features, so only the replicas need to be contacted",
        "schema": {"type": "string", "enum": ["true", "deferred"]},
    },
    "fill_since": {
        "name": SINCE_HEADER,
        "in": "header",
        "description": "For a fill, this header of the miss. The node drops the fill if its key was written later",
        "schema": {"type": "integer", "minimum": 0, "maximum": STAMP_MAX},
    },
    "fence": {
        "name": FENCE_HEADER,
        "in": "header",
        "description": f"A request ID, a floor and a ceiling for the write's stamp, derived from {CLOCK_HEADER}",
        "schema": {"type": "string", "pattern": "^[0-9]{1,16} [0-9]{1,16} [0-9]{1,16}$"},
    },
    "prefer": {
        "name": "Prefer",
        "in": "header",
        "description": "wait=SECONDS: how long to wait for unresponsive replicas (RFC 7240)",
        "schema": {"type": "string"},
        "example": "wait=0",
    },
    "timeout": {
        "name": TIMEOUT_HEADER,
        "in": "header",
        "description": "When to respond, in milliseconds. Unlike timeout_ms, it does not extend the wait for replicas",
        "schema": {"type": "integer", "minimum": 1, "maximum": TIMEOUT_MS_MAX},
    },
    "model_time": {
        "name": MODEL_TIME_HEADER,
        "in": "header",
        "description": "With Prefer: wait=0, the milliseconds that the client's own model takes. Peers get about half",
        "schema": {"type": "integer", "minimum": 1, "maximum": TIMEOUT_MS_MAX},
    },
    "patience": {
        "name": PATIENCE_HEADER,
        "in": "header",
        "description": "How long the caller waits, in ms. An image that the queue would make late gets a 503 at once",
        "schema": {"type": "integer", "minimum": 1, "maximum": TIMEOUT_MS_MAX},
    },
    "priority": {
        "name": PRIORITY_HEADER,
        "in": "header",
        "description": "Bulk images wait behind interactive ones. Several inputs are bulk by default",
        "schema": {"type": "string", "enum": [PRIORITY_INTERACTIVE, PRIORITY_BULK]},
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
        "description": "The encoder of the features (default: the node's own). A put must name one if the cluster "
        f"has a model. Otherwise its features are stored as {UNNAMED!r}, and match only requests without an encoder",
        "schema": msgspec.json.schema(api.EncoderSelection),
    },
    "version": {"name": "version", "in": "query", "schema": msgspec.json.schema(api.EncoderVersion)},
    "source": {
        "name": "source",
        "in": "query",
        "schema": {"type": "string", "enum": ["any", "local", "cluster"], "default": "any"},
    },
    "min_fidelity": {"name": "min_fidelity", "in": "query", "schema": {"type": "number", "minimum": 0, "maximum": 1}},
    "exact": {
        "name": "exact",
        "in": "query",
        "description": "Return only bit-exact encoder output. In a put, store the features losslessly",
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
        "description": "The camera or client that this request belongs to, for prefetching and eviction (default: "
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
        "description": "Accept a linked earlier image's features if the link guarantees at least this cosine "
        "similarity. With reused_from, the similarity that the new link guarantees",
        "schema": {"type": "number", "minimum": 0, "maximum": 1},
    },
    "reused_from": {
        "name": "reused_from",
        "in": "query",
        "description": "Store a link to this earlier image's features. Send an empty body",
        "schema": _DIGEST_OR_NAME,
    },
    "pooling": {
        "name": "pooling",
        "in": "query",
        "description": "Compare mean tokens, or the model's pooled output (default: model for presets, otherwise mean)",
        "schema": {"type": "string", "enum": ["mean", "model"]},
    },
    **{
        name: {"name": name, "in": "query", "description": description, "schema": {"type": "string", "minLength": 1}}
        for name, description in {
            "holder": "The ID of the member that has sent the first range. Without it, every member is asked",
            "text": "A description of the images to find",
            "name": "Remove only labels with this name",
            "uri": "Remove only labels with this URI",
            "device": "Keep the labels that have another device ID than this",
            "camera": "Select only the frames, or remove only the labels, of this camera",
            "since": "Select only frames seen since this time: an age such as 1h, ISO 8601 or Unix seconds",
            "until": "Select only frames seen until this time, written like since",
            "prefix": "Select only digests that start with one of these groups of 8 digits, separated by commas",
            "added_since": "Omit entries known to have been stored and labeled before this time, written like since",
        }.items()
    },
    "k": {
        "name": "k",
        "in": "query",
        "description": "The number of similar images to return",
        "schema": {"type": "integer", "minimum": 1, "maximum": COUNT_MAX, "default": COUNT_DEFAULT},
    },
    "limit": {
        "name": "limit",
        "in": "query",
        "description": "The maximum number of entries in a page",
        "schema": {"type": "integer", "minimum": 1, "maximum": PAGE_ENTRIES_MAX, "default": PAGE_ENTRIES_MAX},
    },
    "start": {
        "name": "start",
        "in": "query",
        "description": "The first byte of the range",
        "schema": {"type": "integer", "minimum": 0, "default": 0},
    },
    "size": {
        "name": "size",
        "in": "query",
        "description": "The maximum number of bytes in the range",
        "schema": {"type": "integer", "minimum": 1, "maximum": PIECE_BYTES_MAX, "default": PIECE_BYTES_MAX},
    },
    "cursor": {
        "name": "cursor",
        "in": "query",
        "description": "The cursor of the previous page. Repeat the other parameters",
        "schema": {"type": "string"},
    },
    "exported": {
        "name": "exported",
        "in": "query",
        "required": True,
        "description": "The stamp of the first page of the export",
        "schema": {"type": "integer", "minimum": 0, "maximum": STAMP_MAX},
    },
    "prune": {
        "name": "prune",
        "in": "query",
        "description": "If this removes the image's last label, omit it from searches until it gets a new one",
        "schema": {"type": "boolean", "default": False},
    },
    "overwrite": {
        "name": "overwrite",
        "in": "query",
        "description": "Replace existing entries and restore deleted ones",
        "schema": {"type": "boolean", "default": False},
    },
    "durable": {
        "name": "durable",
        "in": "query",
        "description": "Respond only once the write is durable on this node's disk, or with 507 on failure",
        "schema": {"type": "boolean", "default": False},
    },
}

_REF_TEMPLATE = "#/components/schemas/{name}"
_BODIES = (
    api.ClusterInfo, api.Digests, api.Embeddings, api.Inputs, api.Invalidation, api.InvalidationResult,
    api.NewLabel, api.OpenAiError, api.Problem, api.Readiness, api.ReusedFrames, api.Similar, api.Stats, api.Stored,
    api.StoredBatch, api.Locations, api.Deletions, api.OriginReport, api.NewLabels, api.LabelStatuses,
    EntryPage, ImportResult,
)  # fmt: skip

_WRITES = ("putFeatures", "encodeImage", "deleteFeatures")
_LABELS = ("addLabel", "addManyLabels", "removeLabels")
_FENCED = ("putManyFeatures", "deleteManyFeatures", *_WRITES, *_LABELS, "invalidate", "importEntries")
_WITHOUT_NAMESPACE = (
    "findSimilar", "searchByText", "searchByImage", *_LABELS, "putManyFeatures", "listEntries", "importEntries",
    "getStatePiece", "putState",
)  # fmt: skip
_READS = ("getFeatures", "hasFeatures", "getManyFeatures", "findSimilar")


_QUERIES = {
    "putManyFeatures": BATCH_PUT_PARAMETERS,
    "hasManyFeatures": BATCH_HEAD_PARAMETERS,
    "deleteManyFeatures": BATCH_DELETE_PARAMETERS,
    "getManyFeatures": GET_PARAMETERS,
    "getFeatures": GET_PARAMETERS,
    "putFeatures": PUT_PARAMETERS,
    "findSimilar": SIMILAR_PARAMETERS,
    "listEntries": LIST_PARAMETERS,
    "importEntries": IMPORT_PARAMETERS,
    "getStatePiece": GET_STATE_PARAMETERS,
    "putState": PUT_STATE_PARAMETERS,
    "searchByText": TEXT_SEARCH_PARAMETERS,
    "searchByImage": SIMILAR_PARAMETERS,
    "removeLabels": UNLABEL_PARAMETERS,
}


def _build_schemas() -> _Json:
    """Generate the JSON Schema of every request and response body from its struct."""
    _, schemas = msgspec.json.schema_components(_BODIES, ref_template=_REF_TEMPLATE)
    for schema in schemas.values():
        for field in schema["properties"].values():
            if field.get("default") == "" or "$ref" in field:  # These defaults only mark a field as absent.
                field.pop("default", None)
    return schemas


def _ref(body: type[msgspec.Struct]) -> _Json:
    """Return a reference to the schema of `body`."""
    return {"$ref": _REF_TEMPLATE.format(name=body.__name__)}


def _operation(
    name: str, summary: str, responses: _Json, problems: tuple[int, ...], body: _Json | None = None
) -> _Json:
    """Describe a feature endpoint, choosing its parameters by `name`. `problems` lists its extra error statuses."""
    operation: _Json = {
        "operationId": name,
        "summary": summary,
        "parameters": [
            {"$ref": f"#/components/parameters/{parameter}"}
            for parameter in (
                *(("namespace",) if name not in _WITHOUT_NAMESPACE else ()),
                *(("prefer", "timeout", "model_time") if name in _READS else ()),
                *(("fill", "fill_since") if name == "putFeatures" else ()),
                *(("fence",) if name in _FENCED else ()),
                *_QUERIES.get(name, WRITE_PARAMETERS if name in _WRITES else PARAMETERS),
                *(("priority", "patience") if name == "encodeImage" else ()),
            )
        ],
        "responses": responses
        | _problem_refs((400, 401, 403, 503, *problems, *((412, 507) if name in _FENCED else ()))),
    }
    if body is not None:
        operation["requestBody"] = {"required": True, "content": body}
    return operation


def _get_path(
    name: str,
    summary: str,
    successes: _Json,
    problems: tuple[int, ...] = (401,),
    errors: Callable[[tuple[int, ...]], _Json] | None = None,
) -> _Json:
    """Describe a path that supports GET and HEAD, with the operation ID `name`.

    `problems` lists its error statuses besides 403. `errors` describes them, by default as problem details.
    """
    responses = successes | (errors or _problem_refs)((403, *problems))
    return {
        "get": {"operationId": name, "summary": summary, "responses": responses},
        "head": {"operationId": f"{name}Head", "summary": summary, "responses": responses},
    }


def _feature_responses() -> _Json:
    """Describe the 200 and 304 responses of an endpoint that returns features."""
    responses = _ok("The features", _negotiated(MediaType))
    responses["200"]["headers"] = {
        name: {"schema": {"type": "string"}, "description": description}
        for name, description in {
            "ETag": "The entity tag of these features in this media type",
            "EdgeCache-Digest": "The digest of the image",
            "EdgeCache-Encoder": "NAME@VERSION",
            "EdgeCache-Source": "memory, disk, peer, cloud or encoder",
            "EdgeCache-Node": "The node that stored or computed the features, percent-encoded",
            "EdgeCache-Codec": "The storage type: int8, float16, bfloat16 or float32",
            "EdgeCache-Fidelity": "The similarity to the encoder's output: the cosine of the worst token, with "
            "each channel centered and scaled",
            "EdgeCache-Note": "The percent-encoded keys of the note. Request safetensors to get its values",
            "EdgeCache-Converted-From": "NAME@VERSION of the older encoder whose features were converted, if any",
            "EdgeCache-Reused-From": "The earlier image whose features were returned because of the reuse parameter",
            "Server-Timing": "The time that each step took, in milliseconds",
        }.items()
    }
    return responses | {"304": {"description": "Not modified: If-None-Match matches the ETag"}}


def _head_responses() -> _Json:
    """Describe the responses to HEAD /v1/features/DIGEST."""
    responses = _feature_responses()
    responses["200"]["description"] = (
        "A node holds the features. ETag, Content-Length, EdgeCache-Codec and EdgeCache-Fidelity are present only if "
        "this node has the features in memory or fetched them to check min_fidelity"
    )
    return responses


def _put_responses() -> _Json:
    """Describe the 201 response to PUT /v1/features/DIGEST."""
    schema = _ref(api.Stored)
    return {"201": {"description": "Stored", "content": {"application/json": {"schema": schema}}}}


def _binary(description: str) -> _Json:
    """Describe the content of a binary body. Generators need `format`, although OpenAPI 3.1 no longer does."""
    return {OCTET_STREAM: {"schema": {"type": "string", "format": "binary", "description": description}}}


def _image_body() -> _Json:
    """Describe the content of an uploaded image."""
    return _binary(f"An image file: {', '.join(IMAGE_TYPES)}")


def _negotiated(offered: type[StrEnum]) -> _Json:
    """Describe the content of a response whose format the Accept header selects from `offered`."""
    content = _binary(f"A file in the format that Content-Type names, by default {next(iter(offered))}")
    return content | {str(media_type): _binary("Selected by Accept")[OCTET_STREAM] for media_type in offered}


def _without_content(responses: _Json) -> _Json:
    """Return `responses` without their bodies, which a generated client would try to parse."""
    shared = _problem_responses()
    return {
        status: {key: value for key, value in (shared[status] if "$ref" in each else each).items() if key != "content"}
        for status, each in responses.items()
    }


def _ok_json(description: str, schema: _Json) -> _Json:
    """Describe a 200 response with a JSON body."""
    return _ok(description, {"application/json": {"schema": schema}})


def _ok(description: str, content: _Json | None = None) -> _Json:
    """Describe a 200 response. `content` maps media types to schemas."""
    response: _Json = {"description": description}
    if content is not None:
        response["content"] = content
    return {"200": response}


def _problem_refs(statuses: tuple[int, ...]) -> _Json:
    """Return references to the shared error responses for `statuses`."""
    return {str(status): {"$ref": f"#/components/responses/{status}"} for status in statuses}


def _openai_errors(statuses: tuple[int, ...]) -> _Json:
    """Describe error responses in OpenAI's format for `statuses`."""
    content = {"application/json": {"schema": _ref(api.OpenAiError)}}
    return {str(status): {"description": _PROBLEMS[status], "content": content} for status in statuses}


def _problem_responses() -> _Json:
    """Describe the shared error responses, keyed by status."""
    content = {"application/problem+json": {"schema": _ref(api.Problem)}}
    return {str(status): {"description": description, "content": content} for status, description in _PROBLEMS.items()}

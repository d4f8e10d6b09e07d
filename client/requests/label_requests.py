"""Adds and removes labels over HTTP."""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING, Any

from . import responses
from .requests import JSON_HEADERS, features_path

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from ...protocol.labels import ImageLabel
    from ..models import RequestOptions

    Write = Callable[..., Awaitable[Any]]


async def add_label(write: Write, digest: bytes, label: ImageLabel, options: RequestOptions) -> None:
    """Add `label` to an image."""
    body = json.dumps(_to_fields(label)).encode()
    path, headers = f"{features_path(digest)}/labels", JSON_HEADERS | options.headers()
    await write("POST", path, responses.parse_labeled, query=options.query(), headers=headers, body=body)


async def add_labels(
    write: Write, labels: Sequence[tuple[bytes, ImageLabel]], options: RequestOptions
) -> Sequence[bool]:
    """Add a label to each of several images, and return which are stored. `add_label` explains a failure."""
    body = json.dumps({"labels": [{"digest": digest.hex(), "label": _to_fields(label)} for digest, label in labels]})
    parse, headers = partial(responses.parse_labeled_batch, count=len(labels)), JSON_HEADERS | options.headers()
    stored: list[bool] = await write(
        "POST", "/v1/features:batchLabel", parse, query=options.query(), headers=headers, body=body.encode()
    )
    return stored


def _to_fields(label: ImageLabel) -> dict[str, Any]:
    fields = {"name": label.name, "camera": label.camera, "time": label.time}
    return fields | {name: value for name, value in (("uri", label.uri), ("device", label.device)) if value}


async def remove_labels(
    write: Write, digest: bytes, pattern: ImageLabel, options: RequestOptions, *, prune: bool = False
) -> None:
    """Remove the labels of an image that match `pattern`. With `prune`, losing the last one hides the image."""
    fields = {"name": pattern.name, "camera": pattern.camera, "uri": pattern.uri, "device": pattern.device}
    path, query = f"{features_path(digest)}/labels", options.query() | {k: v for k, v in fields.items() if v}
    if prune:
        query["prune"] = "true"
    await write("DELETE", path, responses.parse_labeled, query=query, headers=options.headers())

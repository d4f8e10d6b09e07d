"""The description of an HTTP request, apart from the node that receives it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from ...protocol.http import DEFAULT_ENCODER_HEADER, UploadOption
from .default_encoder import EncoderName
from .node_queries import CLUSTER_BYTES_MAX


@dataclass(frozen=True, slots=True)
class HttpRequest:
    """An HTTP request that can be retried on any node."""

    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    body: bytes | memoryview | None
    bytes_max: int
    write_id: int = 0
    identify: Callable[[Any], EncoderName | None] | None = None
    is_put: bool = False
    on_uploaded: Callable[[float], None] | None = None
    upload_options: tuple[UploadOption, ...] = ()
    is_repeat: bool = False
    """Whether it has already left a dead connection to this node. It does not leave a second one."""

    def confirming(self, ticket: str) -> HttpRequest:
        """Return this write with the `ticket` of the body that the node has kept, in place of that body."""
        options = (*self.upload_options, UploadOption.CONFIRM)
        return replace(self, body=ticket.encode(errors="replace"), on_uploaded=None, upload_options=options)

    def naming(self, encoder: EncoderName) -> HttpRequest:
        """Return this request for the default encoder as one for `encoder`. A version that it has is kept."""
        query = {"encoder": encoder.name, "version": encoder.version, **self.query}
        return replace(self, query=query, headers={**self.headers, DEFAULT_ENCODER_HEADER: "true"})

    def with_version(self, version: str | None) -> HttpRequest:
        """Return this request for a named encoder with another `version`, or without any."""
        query = {name: value for name, value in self.query.items() if name != "version"}
        query["encoder"] = query["encoder"].partition("@")[0]
        if version is not None:
            query["version"] = version
        return replace(self, query=query)


CLUSTER_REQUEST = HttpRequest("GET", "/v1/cluster", {}, {}, None, CLUSTER_BYTES_MAX)

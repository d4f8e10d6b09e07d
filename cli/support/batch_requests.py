"""The requests that locate or delete a list of digests. Each returns the outcomes that it has settled, by digest."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from ...client.calls.arguments import normalize_version
from ...client.models import FeatureLocation, RequestOptions
from ...client.requests import responses
from ...client.requests.requests import JSON_HEADERS
from ...protocol.keys import parse_encoder

if TYPE_CHECKING:
    from ...client.core.core import ClientCore


async def locate_batch(
    core: ClientCore, digests: Sequence[bytes], encoder: str | None = None, version: str | None = None
) -> dict[bytes, FeatureLocation | None]:
    """Do what `Client.held` does for each digest, but omit those that an unresponsive node may hold."""
    return await core.http.request(
        "POST",
        "/v1/features:batchHead",
        partial(responses.parse_locations, digests=digests),
        is_quick=False,
        identify=responses.identify_encoder,
        **_describe(digests, core.options.for_read(encoder, version)),
    )


async def delete_batch(
    core: ClientCore, digests: Sequence[bytes], encoder: str | None, version: str | None, hidden: set[bytes]
) -> dict[bytes, bool | None]:
    """Do what `ClientCore.delete` does for each digest, as one write. Add those that a library keeps to `hidden`."""
    encoder, version = parse_encoder(encoder, normalize_version(version))
    options = RequestOptions(encoder, version, None, core.options.namespace)
    parse = partial(responses.parse_deletions, digests=digests, hidden=hidden)
    return await core.write("POST", "/v1/features:batchDelete", parse, **_describe(digests, options))


def _describe(digests: Sequence[bytes], options: RequestOptions) -> dict[str, Any]:
    body = json.dumps({"digests": [digest.hex() for digest in digests]}).encode()
    return {"query": options.query(), "headers": JSON_HEADERS | options.headers(), "body": body}

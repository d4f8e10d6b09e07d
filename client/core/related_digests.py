"""Finds what a delete of a file must cover besides the file's own digest, for `edgecache rm` and `Client.forget`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...protocol.function_encoders import FUNCTION_PREFIX, is_legacy_function
from ..transports.default_encoder import EncoderName


def find_related_digests(path: str, cluster: Mapping[str, Any]) -> list[bytes]:
    """Return the digests of a file's pixels and of cached functions' calls with it. This call blocks.

    `cluster` is the result of `Client.cluster`. Decoding is slow, so it happens only if the cluster may have either.
    """
    functions = [EncoderName.parse(name) for name in cluster.get("encoders", ()) if name.startswith(FUNCTION_PREFIX)]
    if not functions and not cluster.get("has_pixels"):
        return []
    # Deferred because most programs never need these modules, and every program imports this one.
    from ..call_keys.image_arguments import hash_decoded_file
    from ..call_keys.legacy_keys import hash_legacy_calls_of_file

    digests = list(hash_decoded_file(path))
    if any(is_legacy_function(*function) for function in functions):
        digests += hash_legacy_calls_of_file(path)
    return digests

"""Rewords a node's errors for the command line, where the remedy is a flag rather than an HTTP parameter."""

from __future__ import annotations

import re

from ..errors import Refused

_REWRITES = [
    (re.compile(r"(?<![\w?&-])(encoder|version)=(?=\S)"), r"--\1 "),
    (re.compile(r" \(over HTTP, [^)]*\)"), ""),
    (re.compile(r"\(GET /v1/cluster has all\)"), "(edgecache status lists all)"),
    (re.compile(r"The body must be the image file itself: curl .*"), "Pass an image file."),
    (re.compile(r"needs Authorization: .*"), "needs it; pass --cluster-key FILE"),
    (
        re.compile(r"the Authorization header does not contain .*"),
        "the node rejects the API token; set EDGECACHE_TOKEN to its text, or pass --cluster-key FILE",
    ),
    (re.compile(r"the token for the node's cluster key is (required|invalid)"), r"\g<0>; pass --cluster-key FILE"),
]


def reword(detail: str) -> str:
    for pattern, replacement in _REWRITES:
        detail = pattern.sub(replacement, detail)
    return detail


def describe_error(error: Exception) -> str:
    """Return the message of `error` as the command prints it."""
    if not isinstance(error, Refused):
        return str(error)
    return f"{reword(error.detail)} ({error.status})"

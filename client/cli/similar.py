"""`edgecache similar`: similarity search by image or text."""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from ...protocol.errors import InvalidValue
from ...protocol.keys import is_digest
from ...protocol.names import is_name
from .. import similarity
from ..arguments import digest_bytes
from ..images.files import Unreadable, are_all_missing, find_images, is_file
from .concurrency import RetryPolicy
from .encode import attribute_errors_to
from .formatting import NOT_FOUND, SUCCESS, fail, sanitize
from .inputs import OversizedFile, hash_file, read_file

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from ..client import Client


# On a terminal and without --names, the directory of IMAGE is searched for matching files for this long.
NAME_SEARCH_TIMEOUT_S = 1.0


async def similar(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache similar`: print the most similar images in the cluster with their cosine similarities."""
    image: str | None = arguments.image
    text = None if arguments.text is None else " ".join(arguments.text)  # Quotes are optional.
    if (image is None) == (text is None):
        raise InvalidValue("similar: pass exactly one of IMAGE and --text")
    for folder in arguments.names:
        if are_all_missing([folder]):
            raise Unreadable(folder, "No such file or directory")
    query = image if image is None or is_digest(image) or is_name(image) else await _ensure_encoded(cache, image)
    folders = arguments.names
    # Nodes cannot list a namespace, so the client supplies the candidates.
    among = await _find_paths(folders) if folders and arguments.namespace is not None else None
    search = partial(cache.similar, query, arguments.count, text=text, among=among, pooling=arguments.pooling)
    similarity.log.disabled = True  # The warning is printed below the results instead.
    try:
        results = await RetryPolicy(cache).run(search)
    finally:
        similarity.log.disabled = False
    own_digest = "" if query is None else digest_bytes(query).hex()
    if not folders and image is not None and is_file(image) and sys.stdout.isatty():
        folders = [os.path.dirname(image) or "."]  # The results are probably in the same directory.
    if (names := among) is None:
        digests = {result.digest for result in results} | {own_digest}
        names = await _find_paths(folders, digests, math.inf if arguments.names else NAME_SEARCH_TIMEOUT_S)
    # Byte-identical files share the query's digest, which a node never returns.
    if copies := _exclude_file(names.get(own_digest, []), image or ""):
        names[own_digest] = copies
        results[:] = [similarity.SimilarMatch(own_digest, 1.0), *results][: arguments.count]
    if arguments.json:
        rows = [
            {"digest": f"sha256:{result.digest}", "cosine": result.cosine, "names": names.get(result.digest, [])}
            for result in results
        ]
        counts = {name: getattr(results, name) for name in ("compared", "unread", "asked", "answered", "warning")}
        print(json.dumps({"similar": rows, **counts}))
    else:
        for result in results:
            print(
                "  ".join(
                    [f"{result.cosine:.2f}", f"sha256:{result.digest}", *map(sanitize, names.get(result.digest, []))]
                )
            )
        if not arguments.names and sys.stdout.isatty() and any(result.digest not in names for result in results):
            fail(SUCCESS, "nodes do not store file names; pass --names DIR to find these images in a directory")
    if results.warning:
        fail(SUCCESS, results.warning)
    if not results:
        return fail(NOT_FOUND, "found no other images for this encoder")
    return SUCCESS


def _exclude_file(paths: Sequence[str], file: str) -> list[str]:
    return [path for path in paths if os.path.realpath(path) != os.path.realpath(file)]


async def _ensure_encoded(cache: Client, path: str) -> bytes:
    """Encode the image at `path`, unless it is too large to send, and return its digest."""
    data = await read_file(path)
    if isinstance(data, OversizedFile):
        return data.digest
    if not data:
        raise Unreadable(path, "the file is empty")
    with attribute_errors_to(path):
        return (await RetryPolicy(cache).run(lambda: cache.encode(data))).key.digest


async def _find_paths(
    folders: Sequence[str], digests: Collection[str] | None = None, timeout_s: float = math.inf
) -> dict[str, list[str]]:
    """Hash the images in `folders` and return their paths by digest, restricted to `digests` if given.

    After `timeout_s`, return the paths found so far.
    """
    names: dict[str, list[str]] = {}
    deadline = time.monotonic() + timeout_s
    for path in find_images(folders):
        if time.monotonic() > deadline:
            break
        with suppress(Unreadable):  # An unreadable file cannot have been sent to a node.
            if isinstance(path, Unreadable):
                continue
            digest = await hash_file(path)
            if digests is None or digest in digests:
                names.setdefault(digest, []).append(path)
    return names

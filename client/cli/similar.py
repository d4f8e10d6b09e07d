"""`edgecache similar`: which pictures are like one."""

from __future__ import annotations

import argparse
import json
import math
import os
import sys
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from ...protocol.errors import InvalidValue
from ...protocol.keys import is_digest
from ...protocol.names import is_name
from ..images.files import Unreadable, are_missing, is_file, pictures
from .encode import about
from .many import Patience
from .reading import TooLargeToSend, digest_of_file, read_file
from .show import DONE, NOT_FOUND, fail, printable

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from ..client import Client


# Without --names, pictures in the folder of IMAGE are looked through for so long, for people alone.
LOOK_S = 1.0


async def similar(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache similar`: the pictures in the cluster that are most like one, with their cosines."""
    image: str | None = arguments.image
    text = None if arguments.text is None else " ".join(arguments.text)  # in quotes or not
    if (image is None) == (text is None):
        raise InvalidValue("similar: expected IMAGE or --text, one of them")
    for folder in arguments.names:
        if are_missing([folder]):
            raise Unreadable(folder, "No such file or directory")
    given = image if image is None or is_digest(image) or is_name(image) else await _encoded(cache, image)
    folders = arguments.names
    # Nodes do not know what is in a namespace.
    among = await _names(folders) if folders and arguments.namespace is not None else None
    found = await Patience(cache).ask(lambda: cache.similar(given, arguments.count, text=text, among=among))
    if not folders and image is not None and is_file(image) and sys.stdout.isatty():
        folders = [os.path.dirname(image) or "."]  # where the user probably has the others, too
    if (names := among) is None:
        wanted = {one.digest for one in found}
        names = await _names(folders, wanted, math.inf if arguments.names else LOOK_S)
    if arguments.json:
        rows = [
            {"digest": f"sha256:{one.digest}", "cosine": one.cosine, "names": names.get(one.digest, [])}
            for one in found
        ]
        counts = {name: getattr(found, name) for name in ("compared", "unread", "asked", "answered")}
        print(json.dumps({"similar": rows, **counts}))
    else:
        for one in found:
            print("  ".join([f"{one.cosine:.2f}", f"sha256:{one.digest}", *map(printable, names.get(one.digest, []))]))
        if not arguments.names and sys.stdout.isatty() and any(one.digest not in names for one in found):
            fail(DONE, "a node knows no file names: --names DIR finds these pictures in a folder of yours")
    if found.unread:
        fail(DONE, f"compared with {found.compared:,} pictures; {found.unread:,} are not read yet: ask again")
    if found.answered < found.asked:
        fail(DONE, f"{found.answered} of {found.asked} other members answered: the others may have more")
    if not found:
        return fail(NOT_FOUND, "no node holds other pictures of this encoder")
    return DONE


async def _encoded(cache: Client, path: str) -> bytes:
    """The digest of the picture at `path`, whose features some node has then."""
    data = await read_file(path)
    if isinstance(data, TooLargeToSend):
        return data.digest
    if not data:
        raise Unreadable(path, "the file is empty")
    with about(path):
        return (await Patience(cache).ask(lambda: cache.encode(data))).key.digest


async def _names(
    folders: Sequence[str], wanted: Collection[str] | None = None, patience_s: float = math.inf
) -> dict[str, list[str]]:
    """What the `wanted` pictures, or all, are called in `folders`, by digest, as far as `patience_s` is enough."""
    names: dict[str, list[str]] = {}
    until = time.monotonic() + patience_s
    for path in pictures(folders):
        if time.monotonic() > until:
            break
        with suppress(Unreadable):  # no node has seen those either
            if isinstance(path, Unreadable):
                continue
            digest = await digest_of_file(path)
            if wanted is None or digest in wanted:
                names.setdefault(digest, []).append(path)
    return names

"""`edgecache similar`: similarity search by image or text."""

from __future__ import annotations

import argparse
import json
import math
import os
import time
from contextlib import nullcontext, suppress
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING

import msgspec

from ...common.escaping import echo, escape_controls
from ...common.extras import install_command
from ...protocol.errors import InvalidValue
from ...protocol.keys import digest_of, is_digest
from ...protocol.labels import parse_label_query
from ...protocol.names import is_name
from .. import similarity
from ..arguments import digest_bytes
from ..images.files import Unreadable, are_all_missing, find_images, is_file
from ..transports.default_encoder import EncoderName
from .absent_members import report_incomplete
from .concurrency import RetryPolicy
from .encode import attribute_errors_to
from .formatting import NOT_FOUND, SUCCESS, fail
from .inputs import OversizedFile, hash_file, read_file
from .label_text import NO_LABEL, describe_label, format_label
from .other_models import OtherModels, format_flags
from .terminal import format_footer, format_table, is_terminal, say, short_digest

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from ..client import Client


# On a terminal and without --names, the directory of IMAGE is searched for matching files for this long.
NAME_SEARCH_TIMEOUT_S = 1.0
SHEET_RESULTS_MAX = 100


async def similar(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache similar`: print the most similar images in the cluster with their cosine similarities."""
    image: str | None = arguments.image
    text = None if arguments.text is None else " ".join(arguments.text)  # Quotes are optional.
    if (image is None) == (text is None):
        raise InvalidValue("similar: pass exactly one of IMAGE and --text")
    if arguments.sheet is not None:
        _check_sheet(arguments)
    filters = {"camera": arguments.camera, "since": arguments.since, "until": arguments.until}
    is_filtered = parse_label_query(**filters, now_s=time.time()) is not None
    for folder in arguments.names:
        if are_all_missing([folder]):
            raise Unreadable(folder, "No such file or directory")
    query = image if image is None or is_digest(image) or is_name(image) else await _read_query(image)
    folders = arguments.names
    # Nodes cannot list a namespace, so the client supplies the candidates.
    among = await _find_paths(folders) if folders and arguments.namespace is not None else None
    search = partial(
        cache.similar, query, arguments.count, text=text, among=among, pooling=arguments.pooling, **filters
    )
    similarity.log.disabled = True  # The warning is printed below the results instead.
    try:
        with nullcontext() if image is None else attribute_errors_to(image):
            results = await RetryPolicy(cache).run(search)
    finally:
        similarity.log.disabled = False
    own_digest = "" if query is None else _hash_query(query).hex()
    if results and results.encoder and not arguments.json and not is_terminal():
        fail(SUCCESS, f"searched the images of {results.encoder}")
    is_labeled = all(result.labels for result in results)
    if not folders and not is_labeled and image is not None and is_file(image) and is_terminal():
        folders = [os.path.dirname(image) or "."]  # The results are probably in the same directory.
    if (names := among) is None:
        digests = {result.digest for result in results} | {own_digest}
        names = await _find_paths(folders, digests, math.inf if arguments.names else NAME_SEARCH_TIMEOUT_S)
    # Byte-identical files share the query's digest, which a node never returns.
    if not is_filtered and (copies := _exclude_file(names.get(own_digest, []), image or "")):
        names[own_digest] = copies
        results[:] = [similarity.SimilarMatch(own_digest, 1.0), *results][: arguments.count]
    if arguments.json:
        _print_json(results, names)
    elif is_terminal():
        _print_table(results, names, shows_file_times=is_filtered)
        if results and (footer := format_footer(results.encoder)):
            say(footer)
    else:
        _print_lines(results, names, shows_file_times=is_filtered)
    if results and arguments.sheet is not None:
        from .sheet_images import write_sheet  # Deferred because Pillow is optional.

        await write_sheet(arguments.sheet, image or f'"{text}"', query, results, names)
    has_unknown = any(not result.labels and result.digest not in names for result in results)
    if has_unknown and not arguments.json and not arguments.names and is_terminal():
        fail(SUCCESS, "to see file names, store images with put --label, or pass --names DIR")
    # A search without results fails even with --partial, so that is no remedy for it.
    status = report_incomplete(results.warning, allow_partial=arguments.partial or not results)
    if not results:
        given = "".join(f" --{flag} {value}" for flag, value in filters.items() if value is not None)
        message = f"found no other images for {results.encoder or 'this encoder'}" + (given and f" with{given}")
        if others := [model for model in await OtherModels(cache).list_all() if _is_other(model, results.encoder)]:
            message += f"; the cluster also has {others[0]}, which you can search with {format_flags(others[0])}"
        return fail(NOT_FOUND, message)
    return status


def _is_other(model: EncoderName, searched: str) -> bool:
    return model.is_model and not model.matches(EncoderName.parse(searched))


def _hash_query(query: str | memoryview) -> bytes:
    return digest_bytes(query) if isinstance(query, str) else digest_of(bytes(query))


def _print_json(results: similarity.Similar, names: dict[str, list[str]]) -> None:
    rows = [
        {
            "digest": f"sha256:{result.digest}",
            "cosine": result.cosine,
            "names": names.get(result.digest, []),
            "labels": msgspec.to_builtins(result.labels),
        }
        for result in results
    ]
    counts = {
        name: getattr(results, name) for name in ("compared", "unread", "asked", "answered", "warning", "encoder")
    }
    echo(json.dumps({"similar": rows, **counts}))


def _print_lines(results: similarity.Similar, names: dict[str, list[str]], *, shows_file_times: bool) -> None:
    for result in results:
        texts = [format_label(label) if shows_file_times or not label.uri else label.name for label in result.labels]
        origins = dict.fromkeys([*names.get(result.digest, []), *texts])
        echo("  ".join([f"{result.cosine:.2f}", f"sha256:{result.digest}", *map(escape_controls, origins)]))


def _print_table(results: similarity.Similar, names: dict[str, list[str]], *, shows_file_times: bool) -> None:
    """Print the results for a terminal. An image's further names follow its row."""
    rows = [("FILE", "COSINE", "DIGEST")]
    for result in results:
        texts = [describe_label(label, shows_file_time=shows_file_times) for label in result.labels]
        paths = [escape_controls(path.removeprefix("./")) for path in names.get(result.digest, [])]
        first, *others = dict.fromkeys([*paths, *texts] or [NO_LABEL])
        rows.append((first, f"{result.cosine:.3f}", short_digest(result.digest)))
        rows += [(f"  also {other}", "", "") for other in others]
    if results:
        echo("\n".join(format_table(rows, right_aligned=[1])), flush=True)


def _check_sheet(arguments: argparse.Namespace) -> None:
    """Raise `InvalidValue` if `--sheet` cannot work, before the search starts."""
    path = arguments.sheet
    if not path.lower().endswith(".png"):
        raise InvalidValue(f"--sheet {path}: expected a name that ends in .png")
    if not os.path.isdir(folder := os.path.dirname(path) or "."):
        raise InvalidValue(f"--sheet {path}: there is no directory {folder}")
    if arguments.count > SHEET_RESULTS_MAX:
        raise InvalidValue(f"-k {arguments.count}: a sheet holds at most {SHEET_RESULTS_MAX} results")
    if find_spec("PIL") is None:
        raise InvalidValue(f"--sheet needs Pillow: {install_command('images')}")


def _exclude_file(paths: Sequence[str], file: str) -> list[str]:
    return [path for path in paths if os.path.realpath(path) != os.path.realpath(file)]


async def _read_query(path: str) -> str | memoryview:
    """Return the contents of the image at `path`, or only its digest if it is too large to send.

    Unlike bytes, a memoryview is never taken for a digest, whatever its length.
    """
    data = await read_file(path)
    if isinstance(data, OversizedFile):
        return data.digest.hex()
    if not data:
        raise Unreadable(path, "the file is empty")
    return memoryview(data)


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

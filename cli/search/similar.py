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
from typing import TYPE_CHECKING, Any

from ...client import similarity
from ...client.calls.arguments import digest_bytes
from ...client.client import get_core
from ...client.core.references import expand_short_digests, means_short_digest
from ...client.errors import Unreadable
from ...client.images.files import are_all_missing, find_images, is_file
from ...client.transports.default_encoder import EncoderName
from ...common.escaping import echo, escape_controls
from ...common.extras import install_command
from ...protocol.coverage import describe_losses
from ...protocol.errors import EdgeCacheError, InvalidValue
from ...protocol.keys import digest_of, is_digest
from ...protocol.labels import parse_label_query
from ...protocol.names import is_name
from ...protocol.short_digests import Outcome
from ..contents.short_digests import describe_no_match
from ..indexing.encode import attribute_errors_to
from ..support.absent_members import report_incomplete
from ..support.concurrency import RetryPolicy
from ..support.formatting import NOT_FOUND, fail, warn
from ..support.inputs import OversizedFile, hash_file, read_file
from ..support.label_text import NO_LABEL, abbreviate_path, describe_label, describe_name, format_label, label_to_dict
from ..support.other_models import OtherModels, suggest_models
from ..support.other_sites import has_cloud
from ..support.terminal import format_footer, format_table, is_terminal, say, short_digest
from ..support.time_filters import explain_bare_date

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from ...client.client import Client


# On a terminal and without --names, the directory of IMAGE is searched for matching files for this long.
NAME_SEARCH_TIMEOUT_S = 1.0
SHEET_RESULTS_MAX = 100


async def similar(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache similar`: print the most similar images in the cluster with their cosine similarities."""
    explain_bare_date(arguments.until)
    _check_arguments(arguments)
    image: str | None = arguments.image
    text = None if arguments.text is None else " ".join(arguments.text)  # Quotes are optional.
    query = None if image is None else await _read_query(cache, image)
    among = None
    if arguments.names and arguments.namespace is not None:
        among = await _find_paths(arguments.names)  # Nodes cannot list a namespace, so the client names the candidates.
    results = await _search(cache, arguments, query, text, among)

    own_digest = "" if query is None else _hash_query(query).hex()
    names = await _find_names(arguments, results, own_digest) if among is None else among
    if not _is_filtered(arguments):
        _add_copies(arguments, results, names, own_digest)
    _print_results(arguments, results, names)
    if results and arguments.sheet is not None:
        from .sheet_images import write_sheet  # Deferred because Pillow is optional.

        await write_sheet(arguments.sheet, image or f'"{text}"', query, results, names)
    _suggest_names(arguments, results, names)
    if results.notice:
        warn(results.notice)
    if results.lost:
        warn(describe_losses(results.lost))

    # A search without results fails even with --partial, so that is no remedy for it.
    status = report_incomplete(results.warning, allow_partial=arguments.partial or not results)
    if not results:
        return fail(NOT_FOUND, await _explain_no_results(cache, arguments, results.encoder))
    return status


def _check_arguments(arguments: argparse.Namespace) -> None:
    """Raise `InvalidValue` or `Unreadable` if the command cannot work, before the search starts."""
    if (arguments.image is None) == (arguments.text is None):
        raise InvalidValue("similar: pass exactly one of IMAGE and --text")
    if arguments.sheet is not None:
        _check_sheet(arguments)
    parse_label_query(**_get_filters(arguments), now_s=time.time())
    for folder in arguments.names:
        if are_all_missing([folder]):
            raise Unreadable(folder, "No such file or directory")


def _get_filters(arguments: argparse.Namespace) -> dict[str, Any]:
    return {"camera": arguments.camera, "since": arguments.since, "until": arguments.until}


def _is_filtered(arguments: argparse.Namespace) -> bool:
    return any(value is not None for value in _get_filters(arguments).values())


async def _search(
    cache: Client,
    arguments: argparse.Namespace,
    query: str | memoryview | None,
    text: str | None,
    among: Collection[str] | None,
) -> similarity.Similar:
    """Run the search with retries. If no footer or JSON field will name the encoder, name it on stderr."""
    filters = _get_filters(arguments)
    search = partial(
        cache.similar, query, arguments.count, text=text, among=among, pooling=arguments.pooling, **filters
    )
    similarity.log.disabled = True  # The warning is printed below the results instead.
    try:
        with nullcontext() if arguments.image is None else attribute_errors_to(arguments.image):
            results = await RetryPolicy(cache).run(search)
    finally:
        similarity.log.disabled = False
    if results and results.encoder and not arguments.json and not is_terminal():
        warn(f"searched the images of {results.encoder}")
    return results


async def _find_names(
    arguments: argparse.Namespace, results: similarity.Similar, own_digest: str
) -> dict[str, list[str]]:
    """Return the paths of the results and the query by digest, from `--names` or from the directory of IMAGE."""
    digests = {result.digest for result in results} | {own_digest}
    if arguments.names:
        return await _find_paths(arguments.names, digests)
    image, is_labeled = arguments.image, all(result.labels for result in results)
    if is_labeled or image is None or not is_file(image) or not is_terminal():
        return {}
    return await _find_paths([os.path.dirname(image) or "."], digests, NAME_SEARCH_TIMEOUT_S)


def _add_copies(
    arguments: argparse.Namespace, results: similarity.Similar, names: dict[str, list[str]], own_digest: str
) -> None:
    """Put byte-identical copies of IMAGE first. They share the query's digest, which a node never returns."""
    if copies := _exclude_file(names.get(own_digest, []), arguments.image or ""):
        names[own_digest] = copies
        results.insert(0, similarity.SimilarMatch(own_digest, 1.0))
        del results[arguments.count :]


def _suggest_names(arguments: argparse.Namespace, results: similarity.Similar, names: dict[str, list[str]]) -> None:
    """On a terminal, say how to get file names if some result has none."""
    if arguments.json or arguments.names or not is_terminal():
        return
    if any(not result.labels and result.digest not in names for result in results):
        warn("to see file names, store images with put --label, or pass --names DIR")


async def _explain_no_results(cache: Client, arguments: argparse.Namespace, encoder: str) -> str:
    """Return a message that says what was searched, and which other model could be."""
    message = f"found no other images for {encoder or 'this encoder'}"
    if flags := [f"--{flag} {value}" for flag, value in _get_filters(arguments).items() if value is not None]:
        message += f" with {' '.join(flags)}"
    others = [model for model in await OtherModels(cache).list_all() if _is_other(model, encoder)]
    if others:
        message += f"; the cluster also has {suggest_models(others)}"
    return message


def _is_other(model: EncoderName, searched: str) -> bool:
    return model.is_model and not model.matches(EncoderName.parse(searched))


def _hash_query(query: str | memoryview) -> bytes:
    return digest_bytes(query) if isinstance(query, str) else digest_of(bytes(query))


def _print_results(arguments: argparse.Namespace, results: similarity.Similar, names: dict[str, list[str]]) -> None:
    if arguments.json:
        _print_json(results, names)
        return
    _print_own_labels(results)
    if is_terminal():
        _print_table(results, names, shows_file_times=_is_filtered(arguments))
        if results and (footer := format_footer(results.encoder)):
            say(footer)
    else:
        _print_lines(results, names, shows_file_times=_is_filtered(arguments))


def _print_own_labels(results: similarity.Similar) -> None:
    """Name the query if it is indexed. In a pipe, that goes to stderr, so that each line of stdout is a match."""
    texts = dict.fromkeys(describe_label(label, shows_file_time=False) for label in results.labels)
    if texts:
        report = say if is_terminal() else warn
        report(escape_controls(f"this is {', '.join(texts)}"))


def _print_json(results: similarity.Similar, names: dict[str, list[str]]) -> None:
    rows = [
        {
            "digest": f"sha256:{result.digest}",
            "cosine": result.cosine,
            "names": names.get(result.digest, []),
            "labels": list(map(label_to_dict, result.labels)),
        }
        for result in results
    ]
    fields = "compared", "unread", "asked", "answered", "warning", "encoder", "lost", "other_weights", "notice"
    counts = {name: getattr(results, name) for name in fields}
    echo(json.dumps({"similar": rows, **counts, "labels": list(map(label_to_dict, results.labels))}))


def _print_lines(results: similarity.Similar, names: dict[str, list[str]], *, shows_file_times: bool) -> None:
    for result in results:
        texts = [
            format_label(label) if shows_file_times or not label.uri else describe_name(label)
            for label in result.labels
        ]
        captions = dict.fromkeys([*_omit_labeled(names.get(result.digest, []), texts), *texts])
        echo("  ".join([f"{result.cosine:.2f}", f"sha256:{result.digest}", *map(escape_controls, captions)]))


def _omit_labeled(paths: Sequence[str], label_texts: Collection[str]) -> list[str]:
    """Return the `paths` that no label spells in its own way. One file under two names would look like a duplicate."""
    return [path for path in paths if abbreviate_path(os.path.abspath(path)) not in label_texts]


def _print_table(results: similarity.Similar, names: dict[str, list[str]], *, shows_file_times: bool) -> None:
    """Print the results for a terminal. An image's further names follow its row."""
    rows = [("FILE", "COSINE", "DIGEST")]
    for result in results:
        texts = [describe_label(label, shows_file_time=shows_file_times) for label in result.labels]
        paths = [
            abbreviate_path(path.removeprefix("./")) for path in _omit_labeled(names.get(result.digest, []), texts)
        ]
        first, *others = dict.fromkeys([*paths, *texts] or [NO_LABEL])
        rows.append((first, f"{result.cosine:.3f}", short_digest(result.digest)))
        rows += [(f"  also {other}", "", "") for other in others]
    if results:
        echo("\n".join(format_table(rows, right_aligned=[1], whole=[2])), flush=True)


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


async def _read_query(cache: Client, path: str) -> str | memoryview:
    """Return the contents of the image at `path`, or only its digest if it is too large to send.

    Digests and names pass through. Unlike bytes, a memoryview is never taken for a digest, whatever its length.
    """
    if is_digest(path) or is_name(path):
        return path
    if means_short_digest(path):
        expansion = (await RetryPolicy(cache).run(partial(expand_short_digests, get_core(cache), [path])))[path]
        if expansion.outcome is Outcome.MISSING:
            raise EdgeCacheError(f"{path}: {describe_no_match(path, has_cloud=await has_cloud(cache))}")
        if expansion.digest is None:
            raise EdgeCacheError(f"{path}: {expansion.problem}")
        return expansion.digest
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

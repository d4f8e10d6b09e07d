"""`edgecache get`, `has` and `rm`, which take digests or files. An invalid argument does not affect the others."""

from __future__ import annotations

import argparse
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from contextlib import ExitStack, aclosing
from dataclasses import asdict
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, TypeVar

from ...common.logs import escaped
from ...protocol.errors import InvalidValue
from ...protocol.keys import DIGEST_EXPECTED, parse_digest
from ...protocol.names import EXPECTED, is_name
from ..answers import Holding, Many
from ..images.files import STANDARD_INPUT, is_file, looks_like_a_picture, pictures
from .lists import digests_in, listed
from .many import Patience, in_order
from .outputs import STANDARD_OUTPUT, safetensors_file, write_npy, write_safetensors
from .reading import digest_of_file, read_standard_input
from .show import DONE, NOT_FOUND, WRONG_USAGE, features_fields, features_line
from .tally import Tally

if TYPE_CHECKING:
    from ...protocol.features import Features
    from ..client import Client

_T = TypeVar("_T")

# The features of a large model take 4 MB each. A batch of this size fits in the memory of a small device.
BATCH_DIGESTS = 32

_SHOWN_CHARS_MAX = 80


async def get(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache get`: look up features by digest and optionally write them to a file."""
    targets = await _asked(arguments.digests)
    output: str | None = arguments.output
    is_single = len(targets) == 1 and output is not None
    is_npy = is_single and not str(output).endswith(".safetensors")
    # Defer printing until the file is complete, because the reader may close standard output early.
    reporter = Tally(as_json=arguments.json and output != STANDARD_OUTPUT, are_last=output is not None)
    with reporter, ExitStack() as files:
        add: Callable[[str, Features], None] | None = None
        async for name, features, is_conclusive in _held(cache, targets):
            if features is None:
                reason = "features not found" if is_conclusive else "a node that may have the features is unresponsive"
                _tell_not(reporter, name, targets, "found", reason)
                continue
            if is_npy:
                write_npy(str(output), features)
            elif is_single:
                write_safetensors(str(output), name, features)
            elif output is not None:
                add = add or files.enter_context(safetensors_file(output, len(targets)))
                add(name, features)
            line = features_line(features, output or "", None) if output != STANDARD_OUTPUT else None
            reporter.well({"asked": name, **features_fields(features)}, line)
    return _status(targets, reporter.failed)


async def has(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache has`: report whether any node has features for each digest."""
    targets = await _asked(arguments.digests)
    missing = 0

    def report(name: str, location: Holding | None) -> None:
        nonlocal missing
        missing += location is None
        if location is not None:
            where = escaped(f"{location.source} of {location.node} by {location.encoder}")
            reporter.well({"asked": name, "found": True, **asdict(location)}, f"{name}  yes  {where}")
        elif targets[name]:
            reporter.well({"asked": name, "found": False}, f"{name}  no")
        else:
            _tell_not(reporter, name, targets, "found", "")

    with Tally(as_json=arguments.json) as reporter:
        await _ask_each(cache, targets, cache.held, report)
    return _status(targets, missing)


async def rm(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache rm`: delete the features of each digest from the cluster."""
    targets = await _asked(arguments.digests)

    def report(name: str, is_deleted: bool | None) -> None:
        if is_deleted:
            reporter.well({"asked": name, "forgotten": True}, f"{name}  forgotten")
        else:
            _tell_not(reporter, name, targets, "forgotten", "no features to delete")

    delete = partial(cache.forget, encoder=arguments.encoder, version=arguments.version)
    with Tally(as_json=arguments.json) as reporter:
        await _ask_each(cache, targets, delete, report)
    return _status(targets, reporter.failed)


async def _asked(named: Iterable[str]) -> dict[str, str | None]:
    """Map each command-line argument to its digest, or to None if it is invalid, preserving order.

    Files are hashed, directories are expanded, and `-` reads a list from standard input. Raises `InvalidValue` if the
    result would be empty.
    """
    targets: dict[str, str | None] = {}
    found: list[str] = []
    for name in named:
        if name == STANDARD_INPUT:
            targets |= {
                name: _digest(name) if is_valid else None for name, is_valid in listed(await read_standard_input())
            }
        elif is_name(name):
            targets[name] = _digest(name)
        elif found and looks_like_a_picture(name.strip()):
            continue  # Skip the file name after a digest, as in `edgecache get $(sha256sum *.jpg)`.
        elif found := digests_in(name):
            targets |= {digest: digest for digest in found}
        elif contents := [image for image in pictures([name]) if image != name]:
            for image in contents:
                if isinstance(image, str) and is_file(image):
                    targets[image] = await digest_of_file(image)
                else:  # A broken symlink or an unreadable directory.
                    targets[image if isinstance(image, str) else image.path] = None
        else:
            targets[name] = await digest_of_file(name) if is_file(name) else None
    if not targets:
        raise InvalidValue("standard input contains no digests")
    return targets


def _digest(name: str) -> str | None:
    """Return `name` if it is a valid digest or `name:` key, otherwise None."""
    try:
        parse_digest(name)
    except InvalidValue:
        return None
    return name


async def _held(
    cache: Client, asked: Mapping[str, str | None]
) -> AsyncGenerator[tuple[str, Features | None, bool], None]:
    """Yield `(name, features, is_conclusive)` for each target in order, holding one batch in memory at a time.

    `features` is None for a miss. `is_conclusive` is False if a node that may have them did not respond.
    """
    retry, names = Patience(cache), iter(asked)
    while batch := list(islice(names, BATCH_DIGESTS)):
        digests = [digest for digest in dict.fromkeys(asked[name] for name in batch) if digest is not None]
        if len(asked) == len(digests) == 1:
            single = await retry.ask(partial(cache.get, digests[0]))
            found = Many({} if single is None else {digests[0]: single})
        else:
            found = await retry.ask(partial(cache.get_many, digests))
        for name in batch:
            digest = asked[name] or ""
            yield name, found.get(digest), digest not in found.unanswered


async def _ask_each(
    cache: Client,
    asked: Mapping[str, str | None],
    question: Callable[[str], Awaitable[_T]],
    tell: Callable[[str, _T | None], None],
) -> None:
    """Run `request` concurrently for each digest and pass each name and result to `report` in order.

    The result is None for a target without a valid digest.
    """
    retry = Patience(cache)

    async def send(name: str) -> tuple[str, _T | None]:
        digest = asked[name]
        return name, None if digest is None else await retry.ask(partial(question, digest))

    async with aclosing(in_order(send, asked)) as results:
        async for name, result in results:
            tell(name, result)


def _tell_not(tally: Tally, name: str, asked: Mapping[str, str | None], what: str, reason: str) -> None:
    """Report that `name` failed, with the JSON field `field` set to false.

    The message is `reason`, unless the target is malformed, in which case it describes the expected format.
    """
    malformed = f"expected {EXPECTED if is_name(name) else f'{DIGEST_EXPECTED}, or a file'}"
    if looks_like_a_picture(name) and not is_name(name):
        malformed = "No such file or directory"
    fields = {"asked": name, what: False} | ({} if asked[name] else {"detail": malformed})
    label = name if len(name) <= _SHOWN_CHARS_MAX else name[: _SHOWN_CHARS_MAX - 3] + "..."
    tally.badly(fields, label, reason if asked[name] else malformed)


def _status(asked: Mapping[str, str | None], failed: int) -> int:
    """Return the exit status: a usage error if no target was valid, a failure if any failed, otherwise success."""
    if not any(asked.values()):
        return WRONG_USAGE
    return NOT_FOUND if failed else DONE

"""`edgecache get`, `has` and `rm`: commands that take digests or files. A wrong one does not stop the others."""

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

# The features of a large model take 4 MB: so many of them fit into the memory of a small device.
BATCH_DIGESTS = 32

_SHOWN_CHARS_MAX = 80


async def get(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache get`: the features of images by their digests."""
    asked = await _asked(arguments.digests)
    output: str | None = arguments.output
    is_alone = len(asked) == 1 and output is not None
    is_npy = is_alone and not str(output).endswith(".safetensors")
    # With a file, print only once it is complete: the reader of our output may close it early.
    tally = Tally(as_json=arguments.json and output != STANDARD_OUTPUT, are_last=output is not None)
    with tally, ExitStack() as files:
        add: Callable[[str, Features], None] | None = None
        async for name, features, is_answered in _held(cache, asked):
            if features is None:
                reason = "nobody holds its features" if is_answered else "a node that may hold them does not answer"
                _tell_not(tally, name, asked, "found", reason)
                continue
            if is_npy:
                write_npy(str(output), features)
            elif is_alone:
                write_safetensors(str(output), name, features)
            elif output is not None:
                add = add or files.enter_context(safetensors_file(output, len(asked)))
                add(name, features)
            line = features_line(features, output or "", None) if output != STANDARD_OUTPUT else None
            tally.well({"asked": name, **features_fields(features)}, line)
    return _status(asked, tally.failed)


async def has(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache has`: whether any node holds features."""
    asked = await _asked(arguments.digests)
    missing = 0

    def tell(name: str, held: Holding | None) -> None:
        nonlocal missing
        missing += held is None
        if held is not None:
            where = escaped(f"{held.source} of {held.node} by {held.encoder}")
            tally.well({"asked": name, "found": True, **asdict(held)}, f"{name}  yes  {where}")
        elif asked[name]:
            tally.well({"asked": name, "found": False}, f"{name}  no")
        else:
            _tell_not(tally, name, asked, "found", "")

    with Tally(as_json=arguments.json) as tally:
        await _ask_each(cache, asked, cache.held, tell)
    return _status(asked, missing)


async def rm(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache rm`: forget features."""
    asked = await _asked(arguments.digests)

    def tell(name: str, is_gone: bool | None) -> None:
        if is_gone:
            tally.well({"asked": name, "forgotten": True}, f"{name}  forgotten")
        else:
            _tell_not(tally, name, asked, "forgotten", "nobody held its features")

    forget = partial(cache.forget, encoder=arguments.encoder, version=arguments.version)
    with Tally(as_json=arguments.json) as tally:
        await _ask_each(cache, asked, forget, tell)
    return _status(asked, tally.failed)


async def _asked(named: Iterable[str]) -> dict[str, str | None]:
    """The arguments as the user wrote them, in order, each with its digest or None. `-` reads them from a list."""
    asked: dict[str, str | None] = {}
    found: list[str] = []
    for name in named:
        if name == STANDARD_INPUT:
            asked |= {name: _digest(name) if is_one else None for name, is_one in listed(await read_standard_input())}
        elif is_name(name):
            asked[name] = _digest(name)
        elif found and looks_like_a_picture(name.strip()):
            continue  # a file's name after its digest: `edgecache get $(sha256sum *.jpg)`
        elif found := digests_in(name):
            asked |= {digest: digest for digest in found}
        elif inside := [picture for picture in pictures([name]) if picture != name]:
            for picture in inside:
                if isinstance(picture, str) and is_file(picture):
                    asked[picture] = await digest_of_file(picture)
                else:  # a broken link, or a folder that cannot be walked
                    asked[picture if isinstance(picture, str) else picture.path] = None
        else:
            asked[name] = await digest_of_file(name) if is_file(name) else None
    if not asked:
        raise InvalidValue("standard input: no digest in it")
    return asked


def _digest(name: str) -> str | None:
    try:
        parse_digest(name)
    except InvalidValue:
        return None
    return name


async def _held(
    cache: Client, asked: Mapping[str, str | None]
) -> AsyncGenerator[tuple[str, Features | None, bool], None]:
    """The features of each of `asked`, in order, or None; only one batch is in memory.

    And whether all nodes that may hold some have answered.
    """
    patience, names = Patience(cache), iter(asked)
    while batch := list(islice(names, BATCH_DIGESTS)):
        digests = [digest for digest in dict.fromkeys(asked[name] for name in batch) if digest is not None]
        if len(asked) == len(digests) == 1:
            alone = await patience.ask(partial(cache.get, digests[0]))
            found = Many({} if alone is None else {digests[0]: alone})
        else:
            found = await patience.ask(partial(cache.get_many, digests))
        for name in batch:
            digest = asked[name] or ""
            yield name, found.get(digest), digest not in found.unanswered


async def _ask_each(
    cache: Client,
    asked: Mapping[str, str | None],
    question: Callable[[str], Awaitable[_T]],
    tell: Callable[[str, _T | None], None],
) -> None:
    """Ask the `question` of each digest, some at once, and `tell` the answers in order: None for what is no digest."""
    patience = Patience(cache)

    async def answer(name: str) -> tuple[str, _T | None]:
        digest = asked[name]
        return name, None if digest is None else await patience.ask(partial(question, digest))

    async with aclosing(in_order(answer, asked)) as answers:
        async for name, answered in answers:
            tell(name, answered)


def _tell_not(tally: Tally, name: str, asked: Mapping[str, str | None], what: str, reason: str) -> None:
    """Report that `what` is false for `name`: for that `reason`, or because it is no digest."""
    malformed = f"expected {EXPECTED if is_name(name) else f'{DIGEST_EXPECTED}, or a file'}"
    if looks_like_a_picture(name) and not is_name(name):
        malformed = "No such file or directory"
    fields = {"asked": name, what: False} | ({} if asked[name] else {"detail": malformed})
    shown = name if len(name) <= _SHOWN_CHARS_MAX else name[: _SHOWN_CHARS_MAX - 3] + "..."
    tally.badly(fields, shown, reason if asked[name] else malformed)


def _status(asked: Mapping[str, str | None], failed: int) -> int:
    if not any(asked.values()):
        return WRONG_USAGE
    return NOT_FOUND if failed else DONE

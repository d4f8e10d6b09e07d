"""`edgecache put` and `edgecache encode`: commands that take pictures. A bad one does not stop the others."""

from __future__ import annotations

import argparse
import asyncio
import json
import time
from collections.abc import Iterable, Iterator
from contextlib import aclosing, contextmanager
from typing import TYPE_CHECKING

from ...protocol.errors import InvalidValue
from ...protocol.http import BODY_BYTES_MAX
from ...protocol.keys import digest_of, format_digest, parse_digest
from ...protocol.names import PREFIX, digest_of_name, is_name
from ...protocol.notes import NOTHING
from ...protocol.tensor_files import NPY_MAGIC, is_safetensors, npy_array, safetensors_features
from ..errors import Refused
from ..images.files import Unreadable, are_missing, pictures
from .many import Patience, in_order
from .outputs import STANDARD_OUTPUT, FeatureFile, FeatureFiles, write_npy
from .reading import TooLargeToSend, read_file
from .show import DONE, INTERRUPTED, NOT_FOUND, WRONG_USAGE, fail, features_fields, features_line, printable
from .tally import Tally

if TYPE_CHECKING:
    from ...protocol.features import Features
    from ..client import Client

# The node wants the cluster's key, knows no such encoder, or has another version as current: true of every picture.
_OF_EVERY_PICTURE = (401, 404, 409)
# Too large, no picture that it reads, broken: of this one.
_OF_ONE = (413, 415, 422)


async def put(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache put`: have images encoded and kept."""
    if arguments.features is not None:
        return await _put_features(cache, arguments)
    if arguments.name is not None:
        return await _put_named(cache, arguments)
    return await _each_picture(cache, arguments, files=None)


async def encode(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache encode`: the features of images, as npy files."""
    if FeatureFile.is_meant(arguments.output):
        if len(arguments.images) > 1:
            raise InvalidValue(f"-o {arguments.output}: a file takes the features of one image, a folder those of many")
        return await _each_picture(cache, arguments, files=FeatureFile(arguments.output))
    if arguments.output != STANDARD_OUTPUT:
        return await _each_picture(cache, arguments, files=FeatureFiles(arguments.output))
    if len(arguments.images) > 1:
        raise InvalidValue("-o -: standard output takes the features of one image")
    (image,) = arguments.images
    write_npy(STANDARD_OUTPUT, await _features(cache, Patience(cache), image, exact=arguments.exact))
    return DONE


async def _each_picture(cache: Client, arguments: argparse.Namespace, files: FeatureFiles | FeatureFile | None) -> int:
    """Encode every picture, some at once, and report them in order; returns the exit status."""
    patience = Patience(cache)

    async def encoded(picture: str | Unreadable) -> tuple[str, Features | Unreadable | Refused, float]:
        if isinstance(picture, Unreadable):
            return picture.path, picture, 0.0
        started = time.perf_counter()
        try:
            made: Features | Unreadable | Refused = await _features(cache, patience, picture, exact=arguments.exact)
        except (Unreadable, Refused) as error:  # about this picture only
            made = error
        return picture, made, (time.perf_counter() - started) * 1000

    named: list[str] = arguments.images
    tally = Tally(as_json=arguments.json)
    counting = asyncio.ensure_future(_count(named, tally))
    with tally:
        try:
            async with aclosing(in_order(encoded, pictures(named))) as outcomes:
                async for picture, made, ms in outcomes:
                    _tell(tally, picture, made, ms, files)
        except asyncio.CancelledError:  # Ctrl-C
            tally.conclude()
            return fail(INTERRUPTED, f"interrupted: {tally.count('picture')}")
        finally:
            counting.cancel()
        tally.conclude()
        if not tally.done and not tally.failed:
            return fail(NOT_FOUND, f"{', '.join(named[:3])}{', …' if len(named) > 3 else ''}: no pictures in there")
        if not tally.failed:
            return DONE
        status = WRONG_USAGE if are_missing(named) else NOT_FOUND
        return fail(status, tally.count("picture")) if tally.done + tally.failed > 1 else status


@contextmanager
def about(picture: str) -> Iterator[None]:
    """Has a node's refusal of the file `picture` name it, as Unreadable."""
    try:
        yield
    except Refused as error:
        if error.status in _OF_ONE:
            raise Unreadable(picture, str(error)) from None
        raise


async def _features(cache: Client, patience: Patience, picture: str, *, exact: bool) -> Features:
    """The features of the file `picture`. Unreadable and Refused are about this one; NoNodeAnswers when none lives."""
    data = await read_file(picture)
    if isinstance(data, TooLargeToSend):
        if (found := await patience.ask(lambda: cache.get(data.digest, exact=exact))) is not None:
            return found
        raise data.refused(picture)
    if not data:
        raise Unreadable(picture, "the file is empty")
    if data.startswith(NPY_MAGIC) or is_safetensors(data):
        raise Unreadable(picture, "features, and no picture: edgecache put --features FILE IMAGE keeps them")
    return await patience.ask(lambda: cache.encode(data, exact=exact))


def _tell(
    tally: Tally,
    picture: str,
    made: Features | Unreadable | Refused,
    ms: float,
    files: FeatureFiles | FeatureFile | None,
) -> None:
    """Write the features of `picture`, and report the result. Raises errors that every picture would have."""
    if isinstance(made, Refused) and made.status in _OF_EVERY_PICTURE:
        raise made
    try:
        if isinstance(made, Unreadable | Refused):
            raise made
        fields, line = {"image": picture, **features_fields(made), "ms": round(ms, 3)}, features_line(made, picture, ms)
        if files is not None:
            path, is_usual = files.write(picture, made)
            fields["file"] = str(path)
            line += "" if is_usual else f", in {printable(str(path))}"
        tally.well(fields, line)
    except (Unreadable, Refused) as error:
        status = error.status if isinstance(error, Refused) else None
        fields = {"image": picture, "found": False, "status": status, "detail": error.detail}
        tally.badly(fields, picture, str(error), is_of_all=status is not None and status >= 500)


async def _count(named: Iterable[str], tally: Tally) -> None:
    """Count the pictures for `tally` while others are encoded."""
    if tally.is_shown:
        total = 0
        for total, _ in enumerate(pictures(named), 1):
            if total % 100 == 0:
                await asyncio.sleep(0)
        tally.expect(total)


async def _put_named(cache: Client, arguments: argparse.Namespace) -> int:
    """Have one picture encoded, and keep its features under a name of the user's own as well."""
    if len(arguments.images) != 1:
        raise InvalidValue("--name: expected one IMAGE to call so")
    (image,), name = arguments.images, PREFIX + arguments.name.removeprefix(PREFIX)
    digest_of_name(name)  # a wrong one costs no encode
    patience, started = Patience(cache), time.perf_counter()
    with about(image):
        features = await _features(cache, patience, image, exact=arguments.exact)
    ms = (time.perf_counter() - started) * 1000
    copies = await patience.ask(lambda: cache.put(name, features))
    row = {"image": image, "name": name, **features_fields(features), "copies": copies, "ms": round(ms, 3)}
    if arguments.json:
        print(json.dumps([row]))
    else:
        print(features_line(features, image, ms), f"{printable(name)}  kept on {copies} node(s)", sep="\n")
    return DONE


async def _put_features(cache: Client, arguments: argparse.Namespace) -> int:
    if len(arguments.images) != 1:
        raise InvalidValue("--features: expected one IMAGE or DIGEST that they are of")
    (image,) = arguments.images
    try:
        digest = parse_digest(image)
    except InvalidValue:
        if is_name(image):
            raise
        data = await read_file(image)
        digest = data.digest if isinstance(data, TooLargeToSend) else digest_of(data)
    features = await read_file(arguments.features, BODY_BYTES_MAX)
    if isinstance(features, TooLargeToSend):
        raise features.refused(arguments.features)
    given, note = safetensors_features(features) if is_safetensors(features) else (npy_array(features), NOTHING)
    copies = await cache.put(digest, given, exact=arguments.exact, note=note)
    fields = {"digest": format_digest(digest), "copies": copies}
    print(json.dumps(fields) if arguments.json else f"{fields['digest']}  kept on {copies} node(s)")
    return DONE

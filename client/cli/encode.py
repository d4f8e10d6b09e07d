"""`edgecache put` and `edgecache encode`, which take images. An invalid image does not affect the others."""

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

# These would recur for every image: missing cluster key, unknown encoder or stale version.
_OF_EVERY_PICTURE = (401, 404, 409)
# These concern a single image: too large, unsupported format or corrupt.
_OF_ONE = (413, 415, 422)


async def put(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache put`: encode images and store their features, or store precomputed features."""
    if arguments.features is not None:
        return await _put_features(cache, arguments)
    if arguments.name is not None:
        return await _put_named(cache, arguments)
    return await _each_picture(cache, arguments, files=None)


async def encode(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache encode`: write the features of images to npy or safetensors files."""
    if FeatureFile.is_meant(arguments.output):
        if len(arguments.images) > 1:
            raise InvalidValue(
                f"-o {arguments.output}: a file holds the features of one image; pass a directory instead"
            )
        return await _each_picture(cache, arguments, files=FeatureFile(arguments.output))
    if arguments.output != STANDARD_OUTPUT:
        return await _each_picture(cache, arguments, files=FeatureFiles(arguments.output))
    if len(arguments.images) > 1:
        raise InvalidValue("-o -: standard output takes the features of one image; pass a directory instead")
    (image,) = arguments.images
    write_npy(STANDARD_OUTPUT, await _features(cache, Patience(cache), image, exact=arguments.exact))
    return DONE


async def _each_picture(cache: Client, arguments: argparse.Namespace, files: FeatureFiles | FeatureFile | None) -> int:
    """Encode the images concurrently, report the results in order and return the exit status.

    If `files` is given, the features are also written there.
    """
    retry = Patience(cache)

    async def encode_one(image: str | Unreadable) -> tuple[str, Features | Unreadable | Refused, float]:
        if isinstance(image, Unreadable):
            return image.path, image, 0.0
        started = time.perf_counter()
        try:
            result: Features | Unreadable | Refused = await _features(cache, retry, image, exact=arguments.exact)
        except (Unreadable, Refused) as error:
            result = error
        return image, result, (time.perf_counter() - started) * 1000

    paths: list[str] = arguments.images
    reporter = Tally(as_json=arguments.json)
    count_task = asyncio.ensure_future(_count(paths, reporter))
    with reporter:
        try:
            async with aclosing(in_order(encode_one, pictures(paths))) as outcomes:
                async for image, result, ms in outcomes:
                    _tell(reporter, image, result, ms, files)
        except asyncio.CancelledError:  # Ctrl-C
            reporter.conclude()
            return fail(INTERRUPTED, f"interrupted: {reporter.count('image')}")
        finally:
            count_task.cancel()
        reporter.conclude()
        if not reporter.done and not reporter.failed:
            return fail(NOT_FOUND, f"{', '.join(paths[:3])}{', …' if len(paths) > 3 else ''}: no images found")
        if not reporter.failed:
            return DONE
        status = WRONG_USAGE if are_missing(paths) else NOT_FOUND
        return fail(status, reporter.count("image")) if reporter.done + reporter.failed > 1 else status


@contextmanager
def about(picture: str) -> Iterator[None]:
    """Convert a node's rejection of the file `image` into an `Unreadable` error that names the file."""
    try:
        yield
    except Refused as error:
        if error.status in _OF_ONE:
            raise Unreadable(picture, str(error)) from None
        raise


async def _features(cache: Client, patience: Patience, picture: str, *, exact: bool) -> Features:
    """Return the features of the file `image`. A file that is too large to send is only looked up by digest.

    Raises:
        Unreadable: If the file cannot be read or sent, is empty or contains features.
        Refused: If the node rejects the request.
        NoNodeAnswers: If no node is reachable.
    """
    data = await read_file(picture)
    if isinstance(data, TooLargeToSend):
        if (found := await patience.ask(lambda: cache.get(data.digest, exact=exact))) is not None:
            return found
        raise data.refused(picture)
    if not data:
        raise Unreadable(picture, "the file is empty")
    if data.startswith(NPY_MAGIC) or is_safetensors(data):
        raise Unreadable(picture, "contains features, not an image; use edgecache put --features FILE IMAGE")
    return await patience.ask(lambda: cache.encode(data, exact=exact))


def _tell(
    tally: Tally,
    picture: str,
    made: Features | Unreadable | Refused,
    ms: float,
    files: FeatureFiles | FeatureFile | None,
) -> None:
    """Report the result for `image` and write its features to `files`. Errors that affect every image are raised."""
    if isinstance(made, Refused) and made.status in _OF_EVERY_PICTURE:
        raise made
    try:
        if isinstance(made, Unreadable | Refused):
            raise made
        fields, line = {"image": picture, **features_fields(made), "ms": round(ms, 3)}, features_line(made, picture, ms)
        if files is not None:
            path, has_default_name = files.write(picture, made)
            fields["file"] = str(path)
            line += "" if has_default_name else f", in {printable(str(path))}"
        tally.well(fields, line)
    except (Unreadable, Refused) as error:
        status = error.status if isinstance(error, Refused) else None
        fields = {"image": picture, "found": False, "status": status, "detail": error.detail}
        tally.badly(fields, picture, str(error), is_of_all=status is not None and status >= 500)


async def _count(named: Iterable[str], tally: Tally) -> None:
    """Count the images under `paths` to size the progress bar, yielding regularly so that encoding continues."""
    if tally.is_shown:
        total = 0
        for total, _ in enumerate(pictures(named), 1):
            if total % 100 == 0:
                await asyncio.sleep(0)
        tally.expect(total)


async def _put_named(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache put --name`: encode one image and also store its features under a user-defined name."""
    if len(arguments.images) != 1:
        raise InvalidValue("--name requires exactly one IMAGE")
    (image,), name = arguments.images, PREFIX + arguments.name.removeprefix(PREFIX)
    digest_of_name(name)  # Validate the name before running the encoder.
    retry, started = Patience(cache), time.perf_counter()
    with about(image):
        features = await _features(cache, retry, image, exact=arguments.exact)
    ms = (time.perf_counter() - started) * 1000
    copies = await retry.ask(lambda: cache.put(name, features))
    row = {"image": image, "name": name, **features_fields(features), "copies": copies, "ms": round(ms, 3)}
    if arguments.json:
        print(json.dumps([row]))
    else:
        print(features_line(features, image, ms), f"{printable(name)}  stored on {copies} node(s)", sep="\n")
    return DONE


async def _put_features(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache put --features`: store the contents of an npy or safetensors file for one image."""
    if len(arguments.images) != 1:
        raise InvalidValue("--features requires exactly one IMAGE or DIGEST")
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
    tensor, metadata = safetensors_features(features) if is_safetensors(features) else (npy_array(features), NOTHING)
    copies = await cache.put(digest, tensor, exact=arguments.exact, note=metadata)
    fields = {"digest": format_digest(digest), "copies": copies}
    print(json.dumps(fields) if arguments.json else f"{fields['digest']}  stored on {copies} node(s)")
    return DONE

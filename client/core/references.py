"""Finds the whole digest of an image that a caller refers to by its file or by a short digest."""

from __future__ import annotations

import os
from collections.abc import Collection
from typing import TYPE_CHECKING, TypeAlias, TypeGuard

from ...protocol.errors import InvalidValue
from ...protocol.listing import PREFIXES_MAX
from ...protocol.short_digests import IN_NAMESPACE, Expansion, Outcome, ShortDigestMatcher, is_short_digest
from ..calls.arguments import Digest, batches, digest_bytes, is_digest_or_name
from ..errors import InconclusiveMiss, NoNodeAnswers
from ..images.files import has_image_extension
from ..images.snapshot import hash_image
from ..listing import Listing

if TYPE_CHECKING:
    from ..calls.execution import Executor
    from .core import ClientCore

DigestOrPath: TypeAlias = Digest | os.PathLike[str]
"""A `Digest`, or the `Path` of an image file. A string is never a path."""


def means_short_digest(image: object) -> TypeGuard[str]:
    """Return whether an argument that may also be a file's name is a short digest. An existing file wins."""
    return isinstance(image, str) and is_short_digest(image) and not os.path.lexists(image)


async def identify(image: DigestOrPath, executor: Executor) -> bytes:
    """Return the raw digest of a whole digest, a name or a file. Raises `InvalidValue` or `OSError`."""
    if isinstance(image, os.PathLike):
        return (await hash_image(image, for_node=False, executor=executor)).digest
    if isinstance(image, str) and has_image_extension(image) and not is_digest_or_name(image):
        raise InvalidValue(f"digest {image!a:.80}: a string is a digest or name:NAME; pass a file as a pathlib.Path")
    return digest_bytes(image)


async def identify_for_read(core: ClientCore, image: DigestOrPath, executor: Executor) -> bytes | None:
    """Do what `identify` does, but also accept a short digest. Return None if the read is a miss."""
    if not isinstance(image, str) or not is_short_digest(image):
        return await identify(image, executor)
    try:
        return await executor.wait(expand_short_digest(core, image))
    except NoNodeAnswers:
        if core.local_encoder is None:
            raise
        return None


async def expand_short_digest(core: ClientCore, short: str) -> bytes | None:
    """Return the only digest that starts with `short`, or None if there is none.

    Raises:
        InvalidValue: If there are several, or the client has a namespace.
        InconclusiveMiss: If the answer depends on a member that is away.
    """
    expansion = (await expand_short_digests(core, [short]))[short]
    if expansion.outcome is Outcome.REFUSED:
        raise InvalidValue(f"{short}: {expansion.problem}")
    if expansion.outcome is Outcome.INCONCLUSIVE:
        raise InconclusiveMiss(f"{short}: {expansion.problem}")
    return None if expansion.digest is None else bytes.fromhex(expansion.digest)


async def expand_short_digests(core: ClientCore, shorts: Collection[str]) -> dict[str, Expansion]:
    """Look for the short digests in a listing. That serves many at once."""
    if core.options.namespace is not None:
        return dict.fromkeys(shorts, IN_NAMESPACE)
    matcher, warning = ShortDigestMatcher(shorts), ""
    for batch in batches(matcher.prefixes, PREFIXES_MAX):
        listing = Listing(core.http, {"prefix": ",".join(batch)}, {})
        async for entry in listing:
            matcher.add(entry.digest)
        warning = listing.warning or warning
    return {short: matcher.expand(short, warning) for short in shorts}

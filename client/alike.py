"""Which pictures are like another one: as nodes say, or compared here, where only the program knows them."""

from __future__ import annotations

import asyncio
from heapq import nlargest
from typing import TYPE_CHECKING

import numpy as np

from ..protocol.errors import InvalidValue
from ..protocol.names import is_name
from . import answers
from .arguments import batches, is_digest_given, whose
from .errors import Refused

if TYPE_CHECKING:
    from collections.abc import Mapping

    from numpy.typing import NDArray

    from ..protocol.features import Features
    from .arguments import Digest, DigestT
    from .client import Client
    from .images.snapshot import ImageLike
    from .transports.http import Answer

# Features of a large model take 4 MB.
TOGETHER = 32


class Similar(answers.Similar):
    """Images like another one, the nearest first. An image that several nodes hold counts on each in `compared`."""

    asked: int = 0
    """How many other members the node asked."""
    answered: int = 0
    """How many of them answered in time; members of older releases never do."""


def similar(answer: Answer) -> Similar:
    """The images in `answer` that are like the one asked about. CorruptPayload when no node sent it; Refused."""
    read = answers.similar(answer)
    found, told = Similar(read), answer.json()
    found.compared, found.unread = read.compared, read.unread
    found.asked, found.answered = (int(told.get(name) or 0) for name in ("asked", "answered"))
    return found


async def similar_among(
    client: Client,
    image: ImageLike | Digest,
    among: Mapping[DigestT, bytes],
    k: int,
    encoder: str | None,
    version: str | int | None,
) -> Similar:
    """The `k` of `among`, digests by what the caller gave, that are most like `image`; compared here."""
    if not isinstance(k, int) or k < 1:
        raise InvalidValue(f"k {k!a:.80}: expected a whole number from 1 on")
    if not is_digest_given(image):
        one = await client.encode(image, encoder=encoder, version=version)
    elif (held := await client.get(image, encoder=encoder, version=version)) is None:
        raise Refused(404, f"nobody holds features of {image if isinstance(image, str) else image.hex()}")
    else:
        one = held
    encoder, version = whose(one)
    names = {digest: given for given, digest in among.items() if digest != one.key.digest}
    found, cosines = Similar(), dict[bytes, float]()
    for batch in batches({digest: digest for digest in names}, TOGETHER):
        here = await client.get_many(batch, encoder=encoder, version=version, copy=False)
        found.unread += len(here.unanswered)
        cosines |= await asyncio.to_thread(cosines_to, one, here)
    found.compared = len(cosines)
    for digest in nlargest(k, cosines, key=cosines.__getitem__):
        given = names[digest]
        name = given if isinstance(given, str) and is_name(given) else digest.hex()
        found.append(answers.Alike(name, cosines[digest]))
    return found


def cosines_to(one: Features, others: Mapping[bytes, Features]) -> dict[bytes, float]:
    """How like `one` each of `others` is that the same encoder saw: the cosine of the means of tokens, as nodes say."""
    mean, kind = _mean(one), (one.key.encoder, one.shape[1])  # features without an encoder's name may have any length
    same = {digest: other for digest, other in others.items() if (other.key.encoder, other.shape[1]) == kind}
    return {digest: float(np.clip(mean @ _mean(other), -1, 1)) for digest, other in same.items()}


def _mean(features: Features) -> NDArray[np.float64]:
    mean: NDArray[np.float64] = features.array.mean(axis=0, dtype=np.float64)
    return mean / (np.linalg.norm(mean) or 1.0)

"""Renders the previews of search results, in bounded memory. Nothing is written to disk."""

from __future__ import annotations

import asyncio
import io
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ...common.bounded_dict import BoundedDict
from ...compat import aio
from ...encoder.images.decoding import decode_image
from ...encoder.images.draft import DRAFT_MARGIN
from ...protocol.errors import ImageError
from .result_files import UNDECODABLE, find_picture

if TYPE_CHECKING:
    from ...protocol.api import SimilarImage
    from ...protocol.labels import ImageLabel
    from ...protocol.listing import Entry

# The shorter side of each size, in pixels. A JPEG of 12 megapixels yields them at 1/8 and 1/2 scale.
SIDES = {"small": 360, "large": 1440}
ASPECT_RATIO_MAX = 3  # A panorama is reduced further.
JPEG_QUALITY = 85
RESULTS_MAX = 10_000  # Ten searches with the largest `k`.
CACHE_BYTES_MAX = 32 << 20
READ_TIMEOUT_S = 30.0  # A hung network share must not keep the pictures of other drives from loading.
RENDERS_MAX = 2  # Each holds one file and its pixels.


class Preview(NamedTuple):
    """A picture, and the label of the file that it shows. The files of an image's other labels may have changed."""

    jpeg: bytes
    label: ImageLabel | None


class Previews:
    """Finds pictures by digest. Paths come only from the results that `remember` has seen."""

    def __init__(self) -> None:
        self._labels: BoundedDict[str, Sequence[ImageLabel]] = BoundedDict(RESULTS_MAX)
        self._cache: OrderedDict[tuple[str, str], bytes] = OrderedDict()
        self._cached_bytes = 0
        self._slots = asyncio.Semaphore(RENDERS_MAX)

    def remember(self, results: Iterable[SimilarImage | Entry]) -> None:
        for result in results:
            self._labels.renew(result.digest, result.labels)

    async def render(self, digest: str, size: str) -> Preview | str:
        """Return a preview of the result with `digest` in one of the `SIDES`, or else the reason why there is none."""
        labels = self._labels.get(digest)
        if labels is None:
            return "Search again to see this picture"
        async with self._slots:
            # The file is checked even if its preview is cached, because it may have changed since.
            try:
                async with aio.timeout(READ_TIMEOUT_S):
                    file, contents = await find_picture(digest.removeprefix("sha256:"), labels)
            except aio.TIMEOUT_ERRORS:
                return f"File was not read within {READ_TIMEOUT_S:g} s"
            if isinstance(contents, str):
                return contents
            try:
                preview = self._cache.get((digest, size)) or await asyncio.to_thread(_shrink, contents, SIDES[size])
            except ImageError:
                return UNDECODABLE
        self._keep((digest, size), preview)
        return Preview(preview, file.label)

    def _keep(self, key: tuple[str, str], preview: bytes) -> None:
        self._cached_bytes += len(preview) - len(self._cache.pop(key, b""))
        self._cache[key] = preview
        while self._cached_bytes > CACHE_BYTES_MAX:
            self._cached_bytes -= len(self._cache.popitem(last=False)[1])


def _shrink(contents: bytes, side: int) -> bytes:
    """Return an upright JPEG without metadata, whose shorter side is at most `side`."""
    image = decode_image(contents, side // DRAFT_MARGIN)  # Only a model needs the margin.
    scale = min(side / min(image.size), ASPECT_RATIO_MAX * side / max(image.size))
    if scale < 1:  # From Pillow 13.1 on, `thumbnail` can round a side down to 0.
        size = max(1, round(scale * image.width)), max(1, round(scale * image.height))
        image = image.resize(size, reducing_gap=2.0)
    image = image.copy()  # Saving calls the decoder of an opened file again, and WebP's fails without its `info`.
    image.info.clear()
    file = io.BytesIO()
    image.save(file, "JPEG", quality=JPEG_QUALITY)
    return file.getvalue()

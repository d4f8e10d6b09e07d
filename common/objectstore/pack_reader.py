"""Lists the packs in an object store, and fetches the index of one with at most two range requests."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...protocol.errors import CorruptPayload
from . import names
from .base import ObjectStoreError
from .download import download
from .pack import ENTRIES_MAX, ENTRY_BYTES, FOOTER_BYTES, PACK_BYTES_MAX, Footer, PackIndex

if TYPE_CHECKING:
    from .base import ListedObject, ObjectStore

_TAIL_BYTES = 32 * 1024  # Covers the footer and 681 entries, which is a full pack of dinov2-small.


async def list_packs(objects: ObjectStore, encoder: bytes | None = None) -> list[ListedObject]:
    """Return the packs of `encoder`, or of all encoders, without any other files among them."""
    prefix = names.PACKS if encoder is None else names.encoder_prefix(names.PACKS, encoder)
    return [pack async for pack in objects.list(prefix) if names.parse_trailing_digest(pack.name) is not None]


async def read_index(objects: ObjectStore, name: str, size: int, encoder: bytes) -> PackIndex | None:
    """Download the index of the pack `name`, which is `size` bytes long. Return None if the pack no longer exists.

    Raises:
        CorruptPayload: If the pack is invalid or does not belong to `encoder`.
        ObjectStoreError: If the download fails or the pack is still being written.
    """
    if not FOOTER_BYTES <= size <= PACK_BYTES_MAX + ENTRIES_MAX * ENTRY_BYTES:
        raise CorruptPayload(f"pack of {size} bytes is too small or too large to be valid")
    tail_offset = max(0, size - _TAIL_BYTES)
    tail = await download(objects, name, tail_offset, size, bytes_max=_TAIL_BYTES)
    if tail is None:
        return None
    if len(tail) < size - tail_offset:
        raise ObjectStoreError(f"{name}: the pack is still being written")
    view = memoryview(tail)
    footer = Footer.parse(view[-FOOTER_BYTES:], size, encoder)
    if footer.index_offset >= tail_offset:
        offset = footer.index_offset - tail_offset
        return PackIndex(footer, bytes(view[offset : offset + footer.index_bytes]))
    end = footer.index_offset + footer.index_bytes
    index = await download(objects, name, footer.index_offset, end, bytes_max=ENTRIES_MAX * ENTRY_BYTES)
    return PackIndex(footer, index) if index is not None else None

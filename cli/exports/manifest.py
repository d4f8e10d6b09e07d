"""The manifest of an export. It is written last, so a directory without one is never mistaken for a complete export."""

from __future__ import annotations

import codecs
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from ...protocol.errors import EdgeCacheError
from ...protocol.payload import STAMP_MAX

MANIFEST_NAME = "edgecache-export.json"
FORMAT_VERSION = 1
# A part takes about 400 bytes and holds up to 64 MiB, so this allows for 10 TB.
MANIFEST_BYTES_MAX = 64 * 1024 * 1024
PACK_NAME_PATTERN = r"\A[0-9a-f]{12}-[0-9]{5,9}(\.labels)?\.pack\Z"

_Digest = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]


class DamagedExport(EdgeCacheError):
    """A file of an export is missing, incomplete or corrupt."""


class PackFile(Struct, frozen=True):
    """A pack (`common/objectstore/pack.py`) in the export's directory."""

    name: Annotated[str, Meta(pattern=PACK_NAME_PATTERN)]
    size_bytes: Annotated[int, Meta(ge=0)]
    entries: Annotated[int, Meta(ge=0)]
    index_sha256: _Digest


class Part(Struct, frozen=True):
    """Some features of one encoder, and their label records."""

    encoder: str
    encoder_digest: _Digest
    features: PackFile
    labels: PackFile | None = None
    has_puts: bool = True
    """False spares the next export the reading of these features. Releases up to 0.12.0 omit it."""


class _Header(Struct, frozen=True):
    """The part of a manifest that every format has."""

    format: int | str = FORMAT_VERSION


class Manifest(Struct, frozen=True):
    """The contents of an export."""

    format: int
    stamp: Annotated[int, Meta(ge=0, le=STAMP_MAX)]
    """The source's write stamp when the export began."""
    parts: list[Part]
    warning: str = ""
    """Why the export may lack entries."""
    filters: dict[str, str] | None = None
    """The options that selected the entries, by name. Release 0.11.0 needs them to protect the export."""

    @property
    def entries(self) -> int:
        return sum(part.features.entries for part in self.parts)

    def serialize(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self)) + b"\n"


def read_manifest(directory: Path) -> Manifest:
    """Return the manifest in `directory`. Raises `DamagedExport`, or `OSError` if the directory cannot be read."""
    path = directory / MANIFEST_NAME
    directory.stat()
    if not directory.is_dir():
        raise DamagedExport(
            f"{directory}: expected the directory that edgecache export wrote, not a single file. "
            "To store embeddings of your own, call put_many in Python (docs/python.md)."
        )
    if not path.exists():
        raise DamagedExport(
            f"{directory}: {MANIFEST_NAME} is missing, so this is not an export, or one that was interrupted. "
            "To serve a feature library, pass it to edgecache-node --cloud."
        )
    if (size := path.stat().st_size) > MANIFEST_BYTES_MAX:
        raise DamagedExport(f"{path} has {size:,} bytes; the limit is {MANIFEST_BYTES_MAX:,}")
    content = path.read_bytes().removeprefix(codecs.BOM_UTF8)
    try:  # Decoding into these types stops at the first unexpected value, and builds nothing for unknown fields.
        if (version := msgspec.json.decode(content, type=_Header).format) != FORMAT_VERSION:
            raise DamagedExport(f"{path} has format {version!a:.20}; this release reads {FORMAT_VERSION}")
        return msgspec.json.decode(content, type=Manifest)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise DamagedExport(f"{path} is damaged: {error!s:.200}") from None

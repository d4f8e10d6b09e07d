"""Writes and reads an export as a directory of packs, which preserve every payload as it was stored."""

from __future__ import annotations

import re
import secrets
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

import numpy as np

from ...common.atomic_write import replacing
from ...common.objectstore.pack import FOOTER_BYTES, Footer, PackIndex, PackWriter
from ...protocol import payload as payloads
from ...protocol.errors import CorruptPayload
from ...protocol.keys import DIGEST_BYTES
from ...protocol.label_records import find_lost_labels, unpack_record
from ...protocol.links import label_encoder
from ...protocol.listing import is_put_lost
from .manifest import FORMAT_VERSION, MANIFEST_NAME, PACK_NAME_PATTERN, DamagedExport, Manifest, PackFile, Part

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from ...protocol.keys import EncoderIdentity
    from ...protocol.listing import Entry
    from ...protocol.payload import Payload

_LEFTOVER = re.compile(rf"{PACK_NAME_PATTERN}|\A\.(.*\.pack|{re.escape(MANIFEST_NAME)})\.[0-9a-f]{{8}}\.incomplete\Z")


class Losses(NamedTuple):
    """How many entries of an earlier export a new one lacks, and of how many it lacks labels or a put."""

    entries: int
    labels: int
    puts: int


class PackExport:
    """Collects entries into packs. An earlier export in the directory stays intact until `finish` replaces it."""

    def __init__(self, directory: Path, filters: dict[str, str]) -> None:
        self._directory = directory
        self._filters = filters
        self._prefix = secrets.token_hex(6)
        self._parts: list[Part] = []
        self._encoder: EncoderIdentity | None = None
        self._features = PackWriter(b"")
        self._labels: PackWriter | None = None
        self._has_puts = False
        self._checksums = array("Q")  # Of the puts and label records.
        self.is_finished = False

    def add(self, entry: Entry, features: Payload, record: Payload | None) -> None:
        if features.key.encoder != self._encoder or self._features.is_full or (self._labels and self._labels.is_full):
            self._write_part()
            self._encoder, self._features = features.key.encoder, PackWriter(features.key.encoder.digest)
        self._features.add(features.key.digest, features.data)
        if features.is_put:
            self._has_puts = True
            self._checksums.append(features.checksum)
        if record is not None:
            self._labels = self._labels or PackWriter(record.key.encoder.digest)
            self._labels.add(record.key.digest, record.data)
            self._checksums.append(record.checksum)

    def count_losses(self, earlier: Manifest) -> Losses:
        """Compare the entries so far with the `earlier` export in the directory.

        Raises `DamagedExport` if an index cannot be read.
        """
        self._write_part()
        checksums = np.sort(np.array(self._checksums, np.uint64))
        entries = labels = puts = 0
        for encoder_digest in dict.fromkeys(part.encoder_digest for part in earlier.parts):
            old = [part for part in earlier.parts if part.encoder_digest == encoder_digest]
            new = [part for part in self._parts if part.encoder_digest == encoder_digest]
            encoder = bytes.fromhex(encoder_digest)
            kept = _Comparison(self._directory, [part.features for part in new], encoder, checksums)
            for part in old:
                missing, changed = kept.compare(part.features, _has_lost_put if part.has_puts else None)
                entries += missing
                puts += changed
            kept = _Comparison(self._directory, _list_label_packs(new), label_encoder(encoder).digest, checksums)
            labels += sum(sum(kept.compare(pack, _has_lost_labels)) for pack in _list_label_packs(old))
        return Losses(entries, labels, puts)

    def finish(self, stamp: int, warning: str) -> None:
        """Write the manifest, and then delete the packs of earlier exports."""
        self._write_part()
        for part in self._parts:  # A concurrent export to this directory may have deleted them.
            for pack in filter(None, (part.features, part.labels)):
                (self._directory / pack.name).stat()
        with replacing(self._directory / MANIFEST_NAME) as file:
            file.write(Manifest(FORMAT_VERSION, stamp, self._parts, warning, self._filters).serialize())
            self.is_finished = True
        self.delete_packs(own=False)

    def delete_packs(self, *, own: bool) -> None:
        for path in self._directory.iterdir():
            if _LEFTOVER.search(path.name) and path.name.startswith(self._prefix) == own:
                path.unlink(missing_ok=True)

    def _write_part(self) -> None:
        if self._encoder is not None:
            stem = f"{self._prefix}-{len(self._parts) + 1:05}"
            features = self._write_pack(f"{stem}.pack", self._features)
            labels = self._write_pack(f"{stem}.labels.pack", self._labels) if self._labels else None
            self._parts.append(Part(str(self._encoder), self._encoder.digest.hex(), features, labels, self._has_puts))
        self._encoder = self._labels = None
        self._has_puts = False

    def _write_pack(self, name: str, writer: PackWriter) -> PackFile:
        digest, data = writer.finish()
        with replacing(self._directory / name) as file:
            file.write(data)
        return PackFile(name, len(data), len(writer), digest.hex())


class _Comparison:
    """Looks for the entries of earlier packs in the new `packs` of one encoder, using 40 bytes per new entry."""

    def __init__(
        self, directory: Path, packs: Sequence[PackFile], encoder: bytes, checksums: NDArray[np.uint64]
    ) -> None:
        """An earlier entry with one of the sorted `checksums` is unchanged."""
        self._directory = directory
        self._packs = packs
        self._encoder = encoder
        self._checksums = checksums
        self._ends = np.cumsum([pack.entries for pack in packs], dtype=np.int64)
        self._digests = np.empty(sum(pack.entries for pack in packs), f"S{DIGEST_BYTES}")
        for pack, end in zip(packs, self._ends, strict=True):
            with open_pack(directory, pack, encoder) as reader:
                self._digests[end - pack.entries : end] = reader.index.entries["digest"]
        self._order = self._digests.argsort()
        self._digests.sort()

    def compare(
        self, pack: PackFile, has_loss: Callable[[PackReader, PackReader, bytes], bool] | None
    ) -> tuple[int, int]:
        """Return how many entries of the earlier `pack` are missing, and for how many changed ones `has_loss` holds."""
        with open_pack(self._directory, pack, self._encoder) as earlier:
            digests = earlier.index.entries["digest"]
            is_kept = _is_in(self._digests, digests)
            losses = 0
            if has_loss is not None:
                changed = digests[is_kept & ~_is_in(self._checksums, earlier.read_checksums())]
                numbers = self._ends.searchsorted(self._order[self._digests.searchsorted(changed)], "right")
                for number in np.unique(numbers):
                    with open_pack(self._directory, self._packs[number], self._encoder) as later:
                        for digest in changed[numbers == number].tolist():  # numpy strips trailing zeros.
                            losses += has_loss(earlier, later, digest.ljust(DIGEST_BYTES, b"\0"))
            return int(np.count_nonzero(~is_kept)), losses


def _is_in(ordered: NDArray[Any], values: NDArray[Any]) -> NDArray[np.bool_]:
    is_found: NDArray[np.bool_] = ordered.searchsorted(values, "left") != ordered.searchsorted(values, "right")
    return is_found


def _has_lost_put(earlier: PackReader, later: PackReader, digest: bytes) -> bool:
    old = earlier.read_summary(digest)
    if not old.is_put or later.read_summary(digest).stamp > old.stamp:  # This spares most reads of whole payloads.
        return False
    exported, current = earlier.read(digest), later.read(digest)
    return exported is not None and (current is None or is_put_lost(exported, current))


def _has_lost_labels(earlier: PackReader, later: PackReader, digest: bytes) -> bool:
    exported, entry = earlier.read(digest), later.read(digest)
    current = None if entry is None else unpack_record(entry, 0)
    return exported is not None and (current is None or bool(find_lost_labels(exported, current)))


def _list_label_packs(parts: Sequence[Part]) -> list[PackFile]:
    return [part.labels for part in parts if part.labels is not None]


@contextmanager
def open_pack_export(directory: Path, filters: dict[str, str]) -> Iterator[PackExport]:
    """Yield a writer for `directory`, whose parent must exist. Unless it is finished, it leaves nothing behind."""
    is_new = not directory.is_dir()
    directory.mkdir(mode=0o700, exist_ok=True)
    export = PackExport(directory, filters)
    try:
        yield export
    finally:
        if not export.is_finished:
            with suppress(OSError):
                export.delete_packs(own=True)
                if is_new:
                    directory.rmdir()


class PackReader:
    """Reads the payloads of one pack, whose index it verifies against the manifest."""

    def __init__(self, file: BinaryIO, expected: PackFile, encoder: bytes) -> None:
        """Raises `CorruptPayload` if the pack is damaged, and `OSError` if it cannot be read."""
        self._file = file
        self._encoder = encoder
        if (size := file.seek(0, 2)) != expected.size_bytes:
            raise CorruptPayload(f"it has {size:,} bytes instead of {expected.size_bytes:,}")
        file.seek(max(0, size - FOOTER_BYTES))
        footer = Footer.parse(file.read(), size, encoder)
        file.seek(footer.index_offset)
        index = file.read(footer.index_bytes)
        if sha256(index).hexdigest() != expected.index_sha256:
            raise CorruptPayload("its index does not match the manifest")
        self.index = PackIndex(footer, index)
        self.damaged = 0
        """The number of payloads that failed their checksums."""

    @cached_property
    def _locations(self) -> dict[bytes, tuple[int, int]]:
        return {digest: (start, length) for digest, start, length in self.index.locations()}

    def digests(self) -> list[bytes]:
        """Return the image digests in the order of the file."""
        return sorted(self._locations, key=self._locations.__getitem__)

    def read_checksums(self) -> NDArray[np.uint64]:
        """Return the unverified checksum of each payload, in the order of the index."""
        starts = self.index.entries["start"]
        order = starts.argsort()
        checksums = np.empty(len(starts), np.uint64)
        checksums[order] = payloads.read_checksums(b"".join(map(self._read_header, starts[order].tolist())))
        return checksums

    def read_summary(self, digest: bytes) -> payloads.WriteSummary:
        """Return the unverified summary of an image that the pack has."""
        return payloads.read_write_summary(self._read_header(self._locations[digest][0]))

    def _read_header(self, start: int) -> bytes:
        self._file.seek(start)
        return self._file.read(payloads.WRITE_SUMMARY_BYTES)  # The footer follows, so this never falls short.

    def read(self, digest: bytes) -> Payload | None:
        """Return the verified payload of an image, or None if it is absent or damaged."""
        if (location := self._locations.get(digest)) is None:
            return None
        self._file.seek(location[0])
        try:
            return payloads.parse(self._file.read(location[1]), digest + self._encoder)
        except CorruptPayload:
            self.damaged += 1
            return None


@contextmanager
def open_pack(directory: Path, expected: PackFile, encoder: bytes) -> Iterator[PackReader]:
    """Yield a reader for a pack. Raises `DamagedExport` if it cannot be opened."""
    path = directory / expected.name
    try:
        file = path.open("rb")
    except OSError as error:
        raise DamagedExport(f"{path}: {error.strerror}") from None
    with file:
        try:
            reader = PackReader(file, expected, encoder)
        except (CorruptPayload, OSError) as error:
            raise DamagedExport(f"{path} is damaged: {error}") from None
        yield reader

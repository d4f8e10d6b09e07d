"""Writes one unit vector per image, with its labels, as Parquet or npz. Memory use does not grow with the export."""

from __future__ import annotations

import math
import tempfile
import zipfile
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, BinaryIO

import msgspec
import numpy as np

from ...common.atomic_write import replacing
from ...common.extras import install_command
from ...protocol.errors import InvalidValue
from ...protocol.labels import ImageLabel
from ...protocol.pooling import normalize, pool_payload, resolve_pooling

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from ...protocol.listing import Entry
    from ...protocol.payload import Payload

SUFFIXES = ".parquet", ".npz"
# Rows are written in groups of this many vector bytes or rows, whichever comes first.
GROUP_BYTES, GROUP_ROWS = 16 * 1024 * 1024, 8192

_npy: Any = np.lib.format  # It has no annotations.

PathFormatter = Callable[[ImageLabel], str]


def get_uri(label: ImageLabel) -> str:
    return label.uri


class VectorExport(ABC):
    """Pools the features of one encoder as search does, and passes them on in groups."""

    def __init__(self, pooling: str | None, path_of: PathFormatter = get_uri) -> None:
        self._path_of = path_of
        self._pooling = pooling
        self._entries: list[Entry] = []
        self._vectors: list[NDArray[np.float32]] = []
        self._first: tuple[str, int] | None = None

    def add(self, entry: Entry, features: Payload, record: Payload | None) -> None:
        """Add a row. Raises `InvalidValue` if its encoder or dimension differs from that of the first."""
        kind = f"{entry.encoder}@{entry.version}", features.dim
        self._first = self._first or kind
        if kind != self._first:
            raise InvalidValue(
                "a file of vectors takes one encoder and dimension, but there are {} with {} and {} with {}. "
                "Select one with --encoder and --version, or export packs.".format(*self._first, *kind)
            )
        pooling = resolve_pooling(features.key.encoder, features.tokens, self._pooling)
        self._entries.append(entry)
        self._vectors.append(pool_payload(features, "model" if features.tokens == 1 else pooling))
        if len(self._entries) >= GROUP_ROWS or 4 * features.dim * len(self._entries) >= GROUP_BYTES:
            self._flush()

    def finish(self, stamp: int, warning: str) -> None:
        self._flush()
        self._write_end(warning)

    def _get_path(self, entry: Entry) -> str:
        """Return the path of the entry's first label, or an empty string."""
        return self._path_of(entry.labels[0]) if entry.labels else ""

    def _flush(self) -> None:
        if self._entries:
            self._write_group(self._entries, normalize(np.stack(self._vectors)))
            self._entries, self._vectors = [], []

    @abstractmethod
    def _write_group(self, entries: Sequence[Entry], vectors: NDArray[np.float32]) -> None:
        """Write `entries` with their `vectors` (entries, dim)."""

    @abstractmethod
    def _write_end(self, warning: str) -> None:
        """Complete the file."""


class _ParquetExport(VectorExport):
    def __init__(self, file: BinaryIO, pooling: str | None, path_of: PathFormatter, cleanup: ExitStack) -> None:
        super().__init__(pooling, path_of)
        try:
            self._arrow: Any = import_module("pyarrow")
            import_module("pyarrow.parquet")
        except ImportError:
            raise InvalidValue(f"Parquet needs pyarrow: {install_command('parquet')}. npz needs nothing.") from None
        self._file = file
        self._cleanup = cleanup
        self._writer: Any = None

    def _write_group(self, entries: Sequence[Entry], vectors: NDArray[np.float32]) -> None:
        arrow = self._arrow
        text, seconds = arrow.string(), arrow.float64()
        label = arrow.struct(
            [("name", text), ("camera", text), ("time", seconds), ("last_time", seconds), ("uri", text)]
        )
        columns = {name: [getattr(entry, name) for entry in entries] for name in ("digest", "encoder", "version")}
        table = arrow.table(
            columns
            | {
                "name": list(map(_get_name, entries)),
                "labels": arrow.array(msgspec.to_builtins([entry.labels for entry in entries]), arrow.list_(label)),
                "vector": arrow.FixedSizeListArray.from_arrays(vectors.ravel(), vectors.shape[1]),
                "path": list(map(self._get_path, entries)),
            }
        )
        if self._writer is None:
            writer = arrow.parquet.ParquetWriter(self._file, table.schema, use_dictionary=["encoder", "version"])
            self._writer = self._cleanup.enter_context(writer)
        self._writer.write_table(table)

    def _write_end(self, warning: str) -> None:
        if warning:
            self._writer.add_key_value_metadata({"warning": warning})


class _NpzExport(VectorExport):
    """An array's header needs its final shape and string width, so each column first goes to a temporary file."""

    def __init__(
        self, file: BinaryIO, pooling: str | None, path_of: PathFormatter, cleanup: ExitStack, directory: Path
    ) -> None:
        super().__init__(pooling, path_of)
        self._file = file
        self._cleanup = cleanup
        self._directory = directory
        self._columns: dict[str, _Column] = {}

    def _write_group(self, entries: Sequence[Entry], vectors: NDArray[np.float32]) -> None:
        first = self._columns["vectors"].rows if self._columns else 0
        labels = [(row, label) for row, entry in enumerate(entries, first) for label in entry.labels]
        times = [(math.nan, math.nan) if label.time is None else label.span for _, label in labels]
        groups: dict[str, NDArray[Any] | list[str]] = {
            "vectors": vectors,
            "digests": [entry.digest for entry in entries],
            "names": list(map(_get_name, entries)),
            "paths": list(map(self._get_path, entries)),
            "label_rows": np.array([row for row, _ in labels], np.int64),
            "label_names": [label.name for _, label in labels],
            "label_paths": [self._path_of(label) for _, label in labels],
            "label_cameras": [label.camera for _, label in labels],
            "label_uris": [label.uri for _, label in labels],
            "label_times": np.array(times, np.float64).reshape(-1, 2),
        }
        for name, values in groups.items():
            if name not in self._columns:
                spool = tempfile.TemporaryFile(dir=self._directory)  # noqa: SIM115
                self._columns[name] = _Column(self._cleanup.enter_context(spool))
            self._columns[name].append(values)

    def _write_end(self, warning: str) -> None:
        assert self._first is not None
        with zipfile.ZipFile(self._file, "w", compresslevel=1) as archive:
            for name, column in self._columns.items():
                archive.compression = zipfile.ZIP_STORED if name == "vectors" else zipfile.ZIP_DEFLATED
                with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                    column.write_npy(member)
            for name, text in (("encoder", self._first[0]), ("warning", warning)):
                with archive.open(f"{name}.npy", "w") as member:
                    _npy.write_array(member, np.array(text))


class _Column:
    """The groups of one array, in a temporary file."""

    def __init__(self, spool: IO[bytes]) -> None:
        self.rows = 0
        self._spool = spool
        self._sizes: list[int] = []
        self._dtype: np.dtype[Any] = np.dtype("U1")
        self._row_shape: tuple[int, ...] = ()

    def append(self, values: NDArray[Any] | list[str]) -> None:
        if isinstance(values, list):
            self._dtype = np.promote_types(self._dtype, f"U{max(map(len, values), default=1)}")
            data = msgspec.msgpack.encode(values)
        else:
            self._dtype, self._row_shape, data = values.dtype, values.shape[1:], values.tobytes()
        self._sizes.append(self._spool.write(data))
        self.rows += len(values)

    def write_npy(self, file: IO[bytes]) -> None:
        shape = self.rows, *self._row_shape
        _npy.write_array_header_1_0(file, {"descr": self._dtype.str, "fortran_order": False, "shape": shape})
        self._spool.seek(0)
        for data in map(self._spool.read, self._sizes):
            if self._dtype.kind != "U":
                file.write(data)
                continue
            texts, step = msgspec.msgpack.decode(data), GROUP_BYTES // self._dtype.itemsize
            for at in range(0, len(texts), step):
                file.write(np.array(texts[at : at + step], self._dtype).tobytes())
        self._spool.close()


def _get_name(entry: Entry) -> str:
    """Return the file name or camera of the entry's first label, or an empty string."""
    return next((label.name or label.camera for label in entry.labels), "")


def count_vectors(path: Path) -> int:
    """Return the number of rows in an earlier export. Raises `OSError` or `ValueError` if `path` is none."""
    if path.suffix.lower() != ".npz":
        return int(import_module("pyarrow.parquet").read_metadata(path).num_rows)
    try:
        with zipfile.ZipFile(path) as archive, archive.open("digests.npy") as member:
            _npy.read_magic(member)
            return math.prod(_npy.read_array_header_1_0(member)[0])
    except (zipfile.BadZipFile, zlib.error, KeyError) as error:
        raise ValueError(str(error)) from None


@contextmanager
def open_vector_export(path: Path, pooling: str | None, path_of: PathFormatter = get_uri) -> Iterator[VectorExport]:
    """Yield a writer for the format that the suffix of `path` names. After an exception, no file appears."""
    if path.is_dir():
        raise InvalidValue(f"{path} is a directory")
    with replacing(path) as file, ExitStack() as cleanup:
        if path.suffix.lower() == ".npz":
            yield _NpzExport(file, pooling, path_of, cleanup, path.parent)
        else:
            yield _ParquetExport(file, pooling, path_of, cleanup)

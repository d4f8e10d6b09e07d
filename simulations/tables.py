"""Reads the columns of a table as programs, people and spreadsheets save it: CSV, JSON, web servers' logs, Parquet."""

from __future__ import annotations

import csv
import gzip
import importlib
import itertools
import re
import zlib
from collections.abc import Iterator, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any, NoReturn, TextIO

from ..common.text_files import encoding_of, errors_of
from ..protocol.errors import InvalidValue
from . import log_lines
from .cells import UNITS, Numbers, Times, is_time

SEPARATORS = (",", ";", "\t", "|")
HEAD_LINES = 50
"""A heading is among the first so many lines: titles, and what a program says of its export, may stand above it."""
# What others call a column, the likeliest first; without blanks, underscores and capitals.
_ALSO_CALLED = {
    "time": ("timestamp", "ts", "@timestamp", "datetime", "timelocal", "timeiso8601"),
    "device": (
        *("deviceid", "devicename", "camera", "cameraid", "robot", "kiosk"),
        *("host", "hostname", "client", "clientip", "remoteaddr", "ip"),
    ),
    "digest": (
        *("sha256", "image", "imageid", "picture", "photo", "file", "filename"),
        *("path", "url", "uri", "requesturi"),
    ),
    "bytes": ("size", "filesize", "length", "contentlength", "bodybytessent", "bytessent"),
}
_ALSO_CALLED |= {"key": ("digest", *_ALSO_CALLED["digest"]), "size": ("bytes", *_ALSO_CALLED["bytes"])}
_BETWEEN_WORDS = re.compile(r"[\s_-]+")
_GZIP, _WORKBOOK = b"\x1f\x8b", b"PK\x03\x04"

_UNIT = re.compile(rf"(.+?)[ _]*[ _(\[/](?:in )?({'|'.join(UNITS)})[)\]]?")

Row = tuple[int, Sequence[str]]


def is_path(text: str) -> bool:
    """Whether `text` names a file, and no workload."""
    return "." in text or "/" in text or "\\" in text


class Table:
    """The columns `required` and, where there are any, `optional` of a file; the first one is the time.

    A heading names them, in any order and among others. Without one they stand in this order.
    """

    def __init__(self, path: Path, required: Sequence[str], optional: Sequence[str]) -> None:
        self.path = path
        self.names = (*required, *optional)
        self.called: Sequence[str] = self.names
        """What the file calls each column, "" for one that it lacks; as `names` if it has no heading."""
        self.numbers = Numbers(",")
        self.times = Times(self.numbers)
        self.first_line = 0
        """The line of the first row, once it is read."""
        self._required = len(required)
        self._shown = ",".join(required) + "".join(f"[,{name}]" for name in optional)

    def rows(self) -> Iterator[Row]:
        """The line of each row and its cells, "" where there is none. InvalidValue names the file and the line.

        `numbers` and `times` read the cells from the first row on.
        """
        try:
            rows = self._parquet() if self.path.name.lower().endswith(".parquet") else self._text()
            for first in rows:
                self.first_line = first[0]
                yield first
                yield from rows
        except (OSError, EOFError, zlib.error) as error:
            raise InvalidValue(f"{self.path}: {getattr(error, 'strerror', None) or error}") from error

    def _text(self) -> Iterator[Row]:
        """What the first line looks like decides, since logs have names of any kind."""
        with self.path.open("rb") as start:
            magic = start.read(4)
        if magic == _WORKBOOK:
            raise InvalidValue(f"{self.path}: a workbook or an archive: save the table as CSV")
        opened: Any = gzip.open if magic.startswith(_GZIP) else open
        with opened(self.path, "rb") as start:
            encoding = encoding_of(start.read(4))
        with opened(self.path, "rt", newline="", encoding=encoding, errors=errors_of(encoding)) as file:
            head = list(itertools.islice(file, HEAD_LINES))
            file.seek(0)
            first = next(filter(str.strip, head), "")
            if log_lines.is_json(first):
                yield from self._json(file)
            elif log_lines.is_web(first):
                yield from self._web(file)
            else:
                yield from self._csv(file, head)

    # -- Lines that say what is what ------------------------------------------------------------------------------

    def _json(self, file: TextIO) -> Iterator[Row]:
        """An object without all required columns is no request: programs log other things, too."""
        pickers: dict[tuple[str, ...], Any] = {}
        try:
            for line, found in log_lines.json_objects(file):
                if (keys := tuple(found)) not in pickers:
                    places = self._places(keys)
                    is_request = -1 not in places[: self._required]
                    if is_request and not any(pickers.values()):
                        self._read_cells(",", keys[places[0]])
                    pickers[keys] = itemgetter(*places) if is_request else None
                if (pick := pickers[keys]) is not None:
                    yield line, ["" if cell is None else str(cell) for cell in pick((*found.values(), None))]
        except ValueError as error:
            raise error if isinstance(error, InvalidValue) else InvalidValue(f"{self.path}, {error}") from None
        if pickers and not any(pickers.values()):
            self._lacks(next(iter(pickers)))

    def _web(self, file: TextIO) -> Iterator[Row]:
        pick, line = itemgetter(*self._places(log_lines.WEB_COLUMNS)), 0
        self._read_cells(",", "")
        for line, cells in log_lines.web_requests(file):
            yield line, pick((*cells, ""))
        if not line:
            raise InvalidValue(
                f"{self.path}: nobody gets a picture in it: an address that ends in .jpg, .png or the like"
            )

    # -- CSV ------------------------------------------------------------------------------------------------------

    def _csv(self, file: TextIO, head: Sequence[str]) -> Iterator[Row]:
        separator, heading_line, places = self._layout(head)
        first = next(filter(str.strip, head), "").strip()
        if first and not heading_line and not any(map(str.isdigit, first)):  # no row is without a time
            shown = self._shown.replace("digest", "image")  # which takes both
            raise InvalidValue(f"{self.path}: its heading is {first[:80]!r}: call the columns {shown}")
        reader = csv.reader(file, delimiter=separator)
        try:
            yield from self._cells(reader, heading_line, places)
        except csv.Error as error:
            raise InvalidValue(f"{self.path}, line {reader.line_num}: {error}") from None

    def _layout(self, head: Sequence[str]) -> tuple[str, int, list[int]]:
        """The separator, the line of the heading, 0 if there is none, and the place of each column."""
        without = ",", 0, list(range(len(self.names)))
        for separator in SEPARATORS:
            reader = csv.reader(head, delimiter=separator)
            try:
                for number, row in enumerate(filter(_has_text, reader)):
                    if (places := self._heading(row)) is not None:
                        line = reader.line_num
                        self._read_cells(separator, row[places[0]])
                        if separator != ",":
                            self.numbers.learn(below[places[0]] for below in reader if len(below) > places[0])
                        return separator, line, places
                    if number == 0 and separator != "," and len(row) >= self._required and is_time(row[0]):
                        without = separator, 0, without[2]
            except csv.Error:  # it is told when the rows are read
                continue
        self._read_cells(without[0], "")
        return without

    def _read_cells(self, separator: str, time: str) -> None:
        self.numbers = Numbers(separator)
        self.times = Times(self.numbers, _unit_of(time)[1])

    def _heading(self, row: Sequence[str]) -> list[int] | None:
        """The place of each column, -1 for none, if `row` names them; else None. InvalidValue for half a heading."""
        places = self._places(row)
        if -1 in places[: self._required]:
            if len(places) - places.count(-1) > 1:
                self._lacks(row)
            return None
        return places

    def _places(self, row: Sequence[str]) -> list[int]:
        """The place of each column in a heading, -1 for one that it lacks. InvalidValue if two are called alike."""
        cells = [_plain(cell) for cell in row]
        places = []
        for name in self.names:
            named = [_plain(_unit_of(cell)[0]) for cell in row] if name == self.names[0] else cells
            called = next((one for one in (name, *_ALSO_CALLED.get(name, ())) if one in named), None)
            if called is not None and named.count(called) > 1:
                raise InvalidValue(f"{self.path}: {named.count(called)} columns are called {called}")
            places.append(-1 if called is None else named.index(called))
        if -1 not in places[: self._required]:
            self.called = ["" if place < 0 else cells[place] for place in places]
        return places

    def _lacks(self, row: Sequence[str]) -> NoReturn:
        places = self._places(row)
        missing = next(name for name, place in zip(self.names, places, strict=True) if place < 0)
        there = ", ".join(" ".join(cell.split()) for cell in row if cell.strip())
        raise InvalidValue(f"{self.path}: there is no column {missing}; it has {there[:200]}")

    def _cells(self, reader: Any, heading_line: int, places: list[int]) -> Iterator[Row]:
        heading: list[str] = []
        while reader.line_num < heading_line:
            heading = next(reader)
        width = len(heading) or len(self.names)
        first, least = places[0], max(places[: self._required]) + 1
        pick = itemgetter(*places)  # from a row with one more cell, an empty one, for a column that is not there
        for row in reader:
            if len(row) != width or not row[first] or row[first].isspace():
                if not _has_text(row):
                    continue
                while len(row) > width and not row[-1].strip():
                    row.pop()
                if not least <= len(row) <= width:
                    shown = ",".join(row)[:80]
                    expected = f"not the {width} cells of the heading" if heading else f"not {self._shown}"
                    raise InvalidValue(f"{self.path}, line {reader.line_num}: {shown!r} is {expected}")
                row += [""] * (width - len(row))
            if row == heading:  # again, where files were joined
                continue
            row.append("")
            yield reader.line_num, pick(row)

    # -- Parquet --------------------------------------------------------------------------------------------------

    def _parquet(self) -> Iterator[Row]:
        """Rows count as lines, from 1. Cells may be numbers, dates, texts or bytes."""
        try:
            arrow: Any = importlib.import_module("pyarrow")
            parquet: Any = importlib.import_module("pyarrow.parquet")
        except ImportError as error:
            raise InvalidValue(
                f"{self.path}: reading it needs pyarrow: pip install 'edgecache[simulations]'"
            ) from error
        try:
            file = parquet.ParquetFile(self.path)
            there = file.schema_arrow.names
            places = self._heading(there) or self._lacks(there)
            self._read_cells(",", there[places[0]])
            line = 0
            for batch in file.iter_batches(columns=[there[place] for place in places if place >= 0]):
                columns = [_texts(arrow, batch.column(there[place])) if place >= 0 else None for place in places]
                for cells in zip(*(column or [""] * len(batch) for column in columns), strict=True):
                    line += 1
                    yield line, cells
        except ValueError as error:  # pyarrow raises it if the file is not Parquet, or damaged
            raise error if isinstance(error, InvalidValue) else InvalidValue(f"{self.path}: {error}") from None


def _has_text(row: Sequence[str]) -> bool:
    return any(cell and not cell.isspace() for cell in row)


def _plain(cell: str) -> str:
    return _BETWEEN_WORDS.sub("", cell.lower())


def _unit_of(cell: str) -> tuple[str, str | None]:
    """A column's name without its unit, and the unit: `time_ms`, `Time (ms)`."""
    name = " ".join(cell.lower().split())
    found = _UNIT.fullmatch(name)
    return (found[1], found[2]) if found is not None else (name, None)


def _texts(arrow: Any, column: Any) -> list[str]:
    if arrow.types.is_timestamp(column.type):  # Python's dates end at microseconds
        column = column.cast(arrow.timestamp("us", column.type.tz), safe=False)
    return ["" if cell is None else cell.hex() if isinstance(cell, bytes) else str(cell) for cell in column.to_pylist()]

"""Reads named columns from CSV, JSON Lines, Parquet and web server access logs."""

from __future__ import annotations

import csv
import functools
import importlib
import itertools
import re
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any, NoReturn

from ...common.extras import install_command
from ...protocol.errors import InvalidValue
from . import log_lines
from .cells import UNITS, NumberParser, TimeParser, is_time
from .log_text import LINE_LIMIT, LogText

SEPARATORS = (",", ";", "\t", "|")
HEAD_LINES = 50
"""The number of lines to search for a header, since an export may begin with a title or other preamble."""
STARTUP_LINES_MAX = 100_000
"""The number of lines to search for a web server's first request."""
_HOST_COLUMNS = ("host", "hostname")
_ADDRESS_COLUMNS = ("client", "clientip", "remoteaddr", "ip")
_URL_COLUMNS = ("path", "url", "uri", "requesturi")
# Alternative column names in order of preference, normalized to lowercase without separators.
_COLUMN_ALIASES = {
    "time": ("timestamp", "ts", "@timestamp", "datetime", "timelocal", "timeiso8601"),
    "device": ("deviceid", "devicename", "camera", "cameraid", "robot", "kiosk", *_HOST_COLUMNS, *_ADDRESS_COLUMNS),
    "digest": ("sha256", "image", "imageid", "picture", "photo", "file", "filename", *_URL_COLUMNS),
    "bytes": ("size", "filesize", "length", "contentlength", "bodybytessent", "bytessent"),
    "encoder": ("encodername", "model", "modelname"),
    "version": ("encoderversion", "modelversion"),
    "entry_bytes": ("entrybytes", "entrysize"),
    "site": ("siteid", "sitename"),
    "node_id": ("nodeid",),
}
_COLUMN_ALIASES |= {"key": ("digest", *_COLUMN_ALIASES["digest"]), "size": ("bytes", *_COLUMN_ALIASES["bytes"])}
WEB_COLUMNS = {
    "status": ("statuscode", "httpstatus", "httpstatuscode", "responsestatus", "responsecode", "status"),
    "method": ("requestmethod", "httpmethod", "method"),
    "url": ("requesturi", *_URL_COLUMNS),  # nginx's uri lacks the query string.
    "body_size": ("bodybytessent", "filesize", "contentlength"),
    "size": ("bytessent", "bytes", "size", "length"),
    "client": _ADDRESS_COLUMNS,
}
"""The cells that end each row, with their names in a header. They are empty unless the image column holds URLs."""
_NODE_LOG_COLUMNS = ("time", "device", "digest", "encoder", "entry_bytes", "node_id")
_WORD_SEPARATORS = re.compile(r"[\s_-]+")

_UNIT = re.compile(rf"(.+?)[ _]*[ _(\[/](?:in )?({'|'.join(UNITS)})[)\]]?")

Row = tuple[int, Sequence[str]]


def is_path(text: str) -> bool:
    """Return whether `text` looks like a file path rather than a workload name."""
    return "." in text or "/" in text or "\\" in text


class TableReader:
    """Reads a file's `required` and `optional` columns. The former start with the time and end with the image.

    A header may list the columns in any order and include others. Without a header they must be in the given order,
    and the `named_only` columns, which follow them in each row, are empty.
    """

    def __init__(
        self,
        path: Path,
        required: Sequence[str],
        optional: Sequence[str],
        named_only: Sequence[str] = (),
    ) -> None:
        self.path = path
        self.names = (*required, *optional, *named_only)
        self.image_index = len(required) - 1
        self.header_names: Sequence[str] = self.names
        """The column names in the latest header, with "" for absent columns. Without a header, this is `names`."""
        self.numbers = NumberParser(",")
        self.times = TimeParser(self.numbers)
        self.part = 0
        """Which of several concatenated files the latest row came from. Each repeated header starts one."""
        self.skipped: Counter[str] = Counter()
        """The lines that the latest reading has skipped, by reason."""
        self.text = LogText(path)
        self._is_parquet = path.name.lower().endswith(".parquet")
        self._required = len(required)
        self._positional = len(required) + len(optional)
        self._columns = required, optional, named_only
        self._expected_columns = ",".join(required) + "".join(f"[,{name}]" for name in optional)

    def rows(self, *, skip_long: bool, only: bytearray | None = None) -> Iterator[Row]:
        """Read the file from its start, and yield each row's line number and cells, with "" for missing cells.

        The `numbers` and `times` parsers are configured for the file before the first row is yielded.

        Args:
            skip_long: Whether to skip a line that is too long, instead of refusing the file.
            only: A flag for each line from the first, which says whether to yield its row.

        Raises:
            InvalidValue: If the file is unreadable or malformed. The message includes the file and line.
        """
        self.part = 0
        self.skipped = Counter()
        try:
            if self.is_access_log:
                yield from self._read_access_log(only)
            else:
                rows = self._read_parquet() if self._is_parquet else self._read_text(skip_long=skip_long)
                yield from rows if only is None else _select_rows(rows, only)
        except (OSError, EOFError, zlib.error) as error:
            raise InvalidValue(f"{self.path}: {getattr(error, 'strerror', None) or error}") from error
        if self.text.long_lines:
            self.skipped[f"longer than {LINE_LIMIT}"] = self.text.long_lines

    def infer_date_order(self) -> None:
        """Search the file for a date that tells `times` the order of day and month."""
        lookahead = TableReader(self.path, *self._columns)
        self.times.infer_date_order(cells[0] for _, cells in lookahead.rows(skip_long=True))

    def _read_text(self, *, skip_long: bool) -> Iterator[Row]:
        """Return the rows of JSON Lines or CSV. The format is detected from the content, not the name."""
        rest = self.text.read_lines(skip_long=skip_long)
        head = list(itertools.islice(rest, HEAD_LINES))
        lines = itertools.chain(head, rest)
        if log_lines.is_json(next(filter(str.strip, head), "")):
            return self._read_json(lines)
        return self._read_csv(lines, head)

    # -- JSON Lines and access logs --------------------------------------------------------------------------------

    def _read_json(self, lines: Iterable[str]) -> Iterator[Row]:
        """Yield rows from JSON Lines. Objects that lack a required column are skipped as unrelated log events."""
        pickers: dict[tuple[str, ...], Any] = {}
        try:
            for line, event in log_lines.parse_json_lines(lines):
                if (keys := tuple(event)) not in pickers:
                    indices = self._match_columns(keys)
                    is_request = -1 not in indices[: self._required]
                    if is_request and not any(pickers.values()):
                        self._configure_parsers(",", keys[indices[0]])
                    pickers[keys] = itemgetter(*indices) if is_request else None
                if (pick := pickers[keys]) is not None:
                    yield line, ["" if cell is None else str(cell) for cell in pick((*event.values(), None))]
                else:
                    self.skipped["a required field is missing"] += 1
        except ValueError as error:
            raise error if isinstance(error, InvalidValue) else InvalidValue(f"{self.path}, {error}") from None
        if pickers and not any(pickers.values()):
            self._raise_missing_column(next(iter(pickers)))

    @functools.cached_property
    def is_access_log(self) -> bool:
        """Whether a line in the common log format precedes any header, below which it would be a cell of a table."""
        if self._is_parquet:
            return False
        rest = self.text.read_lines(skip_long=True)
        head = list(itertools.islice(rest, HEAD_LINES))
        for index, line in enumerate(itertools.islice(itertools.chain(head, rest), STARTUP_LINES_MAX)):
            if log_lines.is_access_log(line):
                _, header_line, _ = self._detect_layout(head[:index])
                return not header_line
        return False

    def _read_access_log(self, only: bytearray | None) -> Iterator[Row]:
        """Yield rows that have only a time and the `WEB_COLUMNS`. Their client is text for `find_client`."""
        self._configure_parsers(",", "")
        self.header_names = [""] * len(self.names)
        blanks = self.header_names[1:]
        lines: Iterator[tuple[int, str]] = enumerate(self.text.read_lines(skip_long=True), 1)
        if only is not None:
            lines = itertools.compress(lines, only)
        for line, (time, method, url, status, size, client) in log_lines.parse_access_log(lines, self.skipped):
            yield line, [time, *blanks, status, method, url, "", size, client]

    # -- CSV ------------------------------------------------------------------------------------------------------

    def _read_csv(self, lines: Iterable[str], head: Sequence[str]) -> Iterator[Row]:
        separator, header_line, indices = self._detect_layout(head)
        first = next(filter(str.strip, head), "").strip()
        if first and not header_line and not any(map(str.isdigit, first)):  # A data row would have a timestamp.
            expected = self._expected_columns.replace("digest", "image")  # An image column accepts names and digests.
            raise InvalidValue(f"{self.path}: unrecognized header {first[:80]!r}; name the columns {expected}")
        reader = csv.reader(lines, delimiter=separator)
        try:
            yield from self._read_csv_rows(reader, header_line, indices)
        except csv.Error as error:
            raise InvalidValue(f"{self.path}, line {reader.line_num}: {error}") from None

    def _detect_layout(self, head: Sequence[str]) -> tuple[str, int, list[int]]:
        """Return the CSV separator, the header's line number (0 if there is none) and the index of each column."""
        width = len(self.names) + len(WEB_COLUMNS)
        headerless = ",", 0, [index if index < self._positional else -1 for index in range(width)]
        for separator in SEPARATORS:
            reader = csv.reader(head, delimiter=separator)
            try:
                for number, row in enumerate(filter(_has_text, reader)):
                    if (indices := self._parse_header(row)) is not None:
                        line = reader.line_num
                        self._configure_parsers(separator, row[indices[0]])
                        if separator != ",":
                            self.numbers.infer_separator(
                                sample[indices[0]] for sample in reader if len(sample) > indices[0]
                            )
                        return separator, line, indices
                    if number == 0 and separator != "," and len(row) >= self._required and is_time(row[0]):
                        headerless = separator, 0, headerless[2]
            except csv.Error:  # Reported later, when the rows are read.
                continue
        self._configure_parsers(headerless[0], "")
        return headerless

    def _configure_parsers(self, separator: str, time_column: str) -> None:
        """Create the number and time parsers for the file's separator and the unit in its time column's name."""
        self.numbers = NumberParser(separator)
        self.times = TimeParser(self.numbers, _split_unit(time_column)[1])

    def _parse_header(self, row: Sequence[str]) -> list[int] | None:
        """Return the index of each column (-1 if absent), or None if `row` is not a header.

        Raises `InvalidValue` if `row` names several known columns but lacks a required one.
        """
        indices = self._match_columns(row)
        if -1 in indices[: self._required]:
            if sum(index >= 0 for index in indices[: self._positional]) > 1:
                self._raise_missing_column(row)
            return None
        return indices

    def _match_columns(self, row: Sequence[str]) -> list[int]:
        """Return the index of each column in `row` (-1 if absent), and set `header_names` if all required ones exist.

        Raises `InvalidValue` if a column appears more than once.
        """
        cells = [_normalize_column_name(cell) for cell in row]
        indices = []
        for name in self.names:
            candidates = (
                [_normalize_column_name(_split_unit(cell)[0]) for cell in row] if name == self.names[0] else cells
            )
            matched = next((alias for alias in (name, *_COLUMN_ALIASES.get(name, ())) if alias in candidates), None)
            if matched is not None and candidates.count(matched) > 1:
                raise InvalidValue(
                    f"{self.path}: {candidates.count(matched)} columns are called {matched}; rename all but one"
                )
            indices.append(-1 if matched is None else candidates.index(matched))
        if -1 not in indices[: self._required]:
            self.header_names = ["" if index < 0 else cells[index] for index in indices]
            if self.header_names[self.image_index] in _URL_COLUMNS:
                return indices + _match_web_columns(cells, self.header_names)
        return indices + [-1] * len(WEB_COLUMNS)

    def _raise_missing_column(self, row: Sequence[str]) -> NoReturn:
        indices = self._match_columns(row)
        missing = self.names[indices.index(-1)]
        available = ", ".join(" ".join(cell.split()) for cell in row if cell.strip())
        message = f"{self.path}: missing column {missing}; found {available[:200]}"
        if missing == self.names[self.image_index]:
            message += ". Name the images in a column called image, or log a web server's URLs as request_uri."
        raise InvalidValue(message)

    def _read_csv_rows(self, reader: Any, header_line: int, indices: list[int]) -> Iterator[Row]:
        """Yield the cells at `indices` from each CSV row after the header.

        Concatenated files repeat the header, and their columns may differ. Raises `InvalidValue` for a malformed row.
        """
        header: list[str] = []
        while reader.line_num < header_line:
            if _has_text(header):
                self.skipped["above the header"] += 1
            header = next(reader)
        width = len(header) or self._positional
        time_name = header[indices[0]] if header else self.names[0]
        normalized = _normalize_column_name(time_name)
        pick = itemgetter(*indices)  # Index -1 selects the empty cell appended to each row below.
        for row in reader:
            names_time = time_name in row or (len(row) != width and normalized in map(_normalize_column_name, row))
            if names_time and -1 not in (matched := self._match_columns(row))[: self._required]:
                header, width, indices, pick = row, len(row), matched, itemgetter(*matched)
                self.part += 1
                continue
            if len(row) > width and _is_node_row(row, header):
                header = list(_NODE_LOG_COLUMNS)
                width, indices = len(header), self._match_columns(header)
                pick = itemgetter(*indices)
            if len(row) != width or not row[indices[0]] or row[indices[0]].isspace():
                if not _has_text(row):
                    continue
                while len(row) > width and not row[-1].strip():
                    row.pop()
                if not max(indices[: self._required]) < len(row) <= width:
                    excerpt = ",".join(row)[:80]
                    expected = f"not the {width} cells of the header" if header else f"not {self._expected_columns}"
                    raise InvalidValue(f"{self.path}, line {reader.line_num}: {excerpt!r} is {expected}")
                row += [""] * (width - len(row))
            row.append("")
            yield reader.line_num, pick(row)

    # -- Parquet --------------------------------------------------------------------------------------------------

    def _read_parquet(self) -> Iterator[Row]:
        """Yield the rows of a Parquet file, numbered from 1, with every cell converted to a string."""
        try:
            arrow: Any = importlib.import_module("pyarrow")
            parquet: Any = importlib.import_module("pyarrow.parquet")
        except ImportError as error:
            raise InvalidValue(f"{self.path}: Parquet needs pyarrow: {install_command('simulations')}") from error
        try:
            file = parquet.ParquetFile(self.path)
            header = file.schema_arrow.names
            indices = self._parse_header(header) or self._raise_missing_column(header)
            self._configure_parsers(",", header[indices[0]])
            line = 0
            used = {index: header[index] for index in indices if index >= 0}
            for batch in file.iter_batches(columns=list(used.values())):
                columns = {-1: [""] * len(batch)}
                for index, name in used.items():
                    columns[index] = _column_to_strings(arrow, batch.column(batch.schema.names.index(name)))
                for cells in zip(*(columns[index] for index in indices), strict=True):
                    line += 1
                    yield line, cells
        except ValueError as error:  # Raised by pyarrow for a corrupt or non-Parquet file.
            raise error if isinstance(error, InvalidValue) else InvalidValue(f"{self.path}: {error}") from None


def _match_web_columns(header: Sequence[str], matched: Sequence[str]) -> list[int]:
    """Return the index of each of the `WEB_COLUMNS` (-1 if absent), given the names `matched` by the other columns."""
    indices = {}
    for column, aliases in WEB_COLUMNS.items():
        indices[column] = next((header.index(alias) for alias in aliases if alias in header), -1)
    if not any(name in matched for name in (*_HOST_COLUMNS, *_ADDRESS_COLUMNS)):
        indices["client"] = -1  # A host is the server's name, but a column such as camera does name the device.
    if indices["size"] >= 0 and header[indices["body_size"]] == "contentlength":
        indices["body_size"] = -1  # nginx's content_length is that of the request.
    return list(indices.values())


def _select_rows(rows: Iterable[Row], flags: bytearray) -> Iterator[Row]:
    """Yield the rows whose lines are flagged. Stop at the last flag, because a server may be appending to the file."""
    for line, cells in rows:
        if line <= len(flags) and flags[line - 1]:
            yield line, cells
        if line >= len(flags):
            return


def _is_node_row(row: Sequence[str], header: Sequence[str]) -> bool:
    """Return whether a node wrote `row`. After tail or grep, its `header` is missing or that of an earlier release."""
    has_encoder = 3 < len(row) <= len(_NODE_LOG_COLUMNS) and "@" in row[3]
    return has_encoder and tuple(header) == _NODE_LOG_COLUMNS[: len(header)]


def _has_text(row: Sequence[str]) -> bool:
    return any(cell and not cell.isspace() for cell in row)


def _normalize_column_name(cell: str) -> str:
    return _WORD_SEPARATORS.sub("", cell.lower())


def _split_unit(cell: str) -> tuple[str, str | None]:
    """Split a header such as `time_ms` or `Time (ms)` into its name and its unit, which may be None."""
    name = " ".join(cell.lower().split())
    match = _UNIT.fullmatch(name)
    return (match[1], match[2]) if match is not None else (name, None)


def _column_to_strings(arrow: Any, column: Any) -> list[str]:
    if arrow.types.is_timestamp(column.type):  # `datetime` has only microsecond resolution.
        column = column.cast(arrow.timestamp("us", column.type.tz), safe=False)
    return ["" if cell is None else cell.hex() if isinstance(cell, bytes) else str(cell) for cell in column.to_pylist()]

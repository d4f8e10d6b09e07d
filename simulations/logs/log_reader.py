"""Finds the image requests among a log's rows. A web server's log gets the same rules in every format."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections import Counter
from collections.abc import Iterator

from ...protocol.errors import InvalidValue
from .cells import has_regional_date
from .log_images import LogImages, Response
from .log_lines import find_client
from .log_urls import UrlFilter
from .tables import STARTUP_LINES_MAX, Row, TableReader

# OK, Partial Content and Not Modified all mean that someone viewed the image.
_VIEWED_STATUSES = (200, 206, 304)
_GET_METHODS = ("GET", "", "-")
_SIZE_DIGITS_MAX = 18  # Fits in 64 bits.
_NOT_AN_IMAGE = "not an image URL"


class LogReader:
    """Reads the requests in `table`, whose last required column is the image and whose next column is its size.

    `image_key` is one of `IMAGE_KEYS`, and `image_urls` is the pattern of a `UrlFilter`.
    """

    def __init__(self, table: TableReader, image_key: str = "auto", image_urls: str = "") -> None:
        self.first_line = 0
        """The line number of the first request, once it has been read."""
        self.url = ""
        """The URL of the latest row, if the file is a web server's log. The row itself has its image's name."""
        self.has_addresses = False
        """Whether the devices are a web server's clients."""
        self.warnings: list[str] = []
        """What was skipped, and how images were told apart."""
        self.caveat = ""
        """Why the rows may not be the log's images at all, which a reader of the results must not overlook."""
        self._table = table
        self._width = len(table.names)
        self._image_key = image_key
        self._image_urls = image_urls

    def rows(self) -> Iterator[Row]:
        """Yield the line number and the cells of each request, in the order of the table's `names`.

        Raises:
            InvalidValue: If the file is unreadable or malformed. The message includes the file and line.
        """
        rows = self._read_web_log() if self._is_web_log() else self._read_other_table()
        for line, cells in rows:
            self.first_line = line
            if has_regional_date(cells[0]):
                self._table.infer_date_order()
            yield line, cells
            yield from rows

    def _is_web_log(self) -> bool:
        with contextlib.suppress(InvalidValue):  # The full reading reports a file's errors in their order.
            for _, cells in itertools.islice(self._table.rows(skip_long=True), STARTUP_LINES_MAX):
                if _parse_status(cells[self._width]):
                    return True
        return False

    def _read_other_table(self) -> Iterator[Row]:
        table = self._table
        urls = UrlFilter(self._image_urls)
        for line, cells in table.rows(skip_long=False):
            if not self._image_urls or urls.admit(cells[table.image_index].strip()):
                yield line, cells[: self._width]
        if urls.skipped and not urls.admitted:
            raise InvalidValue(f"{table.path}: no image requests found, because {urls.describe_skipped()}")
        self._report_skipped(Counter({_NOT_AN_IMAGE: urls.skipped}), urls)
        if self._image_key != "auto":
            self.warnings.append(
                "--image-key has no effect, because the log is a table and not a web server's access log"
            )

    def _read_web_log(self) -> Iterator[Row]:
        """Tell the images apart in one pass over the file, and yield their requests in another."""
        table = self._table
        urls = UrlFilter(self._image_urls)
        skipped: Counter[str] = Counter()
        is_request = bytearray()
        images = LogImages(self._find_responses(urls, skipped, is_request), self._image_key)
        if not urls.admitted:
            reason = urls.describe_skipped() if urls.skipped else "none is a successful GET"
            if table.is_access_log:
                raise InvalidValue(f"{table.path}: no image requests found, because {reason}")
            yield from self._read_other_table()
            self.caveat = (
                "the table has URLs and HTTP statuses, but each URL counts as an image, as in an ordinary table. "
                f"As a web server's log it would have no requests, because {reason}"
            )
            return
        if not table.is_access_log:
            self.warnings.append("the table has URLs and HTTP statuses, so it was read as a web server's log")
        self._report_skipped(skipped, urls)
        self.warnings += images.warnings()
        yield from self._read_requests(images, is_request)

    def _find_responses(self, urls: UrlFilter, skipped: Counter[str], is_request: bytearray) -> Iterator[Response]:
        """Yield each successful GET of an image and mark its line in `is_request`. Other rows count as `skipped`."""
        for line, cells in self._table.rows(skip_long=True):
            status_text, method, url, body_size, size, _ = cells[self._width :]
            url = url.strip()
            status = _parse_status(status_text)
            if not status:
                skipped["no HTTP status"] += 1
            elif status not in _VIEWED_STATUSES or method.strip().upper() not in _GET_METHODS:
                skipped["not a successful GET"] += 1
            elif not urls.admit(url):
                skipped[_NOT_AN_IMAGE] += 1
            else:
                is_request += b"\1".rjust(line - len(is_request), b"\0")
                yield url, status, self._parse_size(body_size or size, line), bool(body_size)

    def _parse_size(self, text: str, line: int) -> int:
        if text.isdecimal():
            return int(text[:_SIZE_DIGITS_MAX])
        try:
            return self._table.numbers.parse_size(text, "bytes", 10**_SIZE_DIGITS_MAX)
        except ValueError as error:
            raise InvalidValue(f"{self._table.path}, line {line}: {error}") from None

    def _read_requests(self, images: LogImages, is_request: bytearray) -> Iterator[Row]:
        """Yield the marked rows, each with its image's name, its client as the device, and its size if complete."""
        table = self._table
        device_index = table.names.index("device") if "device" in table.names else None
        for request, (line, cells) in enumerate(table.rows(skip_long=True, only=is_request)):
            *row, _, _, url, body_size, size, client = cells
            self.url = url.strip()
            row[table.image_index] = images.name_image(request, self.url)
            row[table.image_index + 1] = (body_size or size) if images.is_complete[request] else ""
            address = find_client(client) if table.is_access_log else client.partition(",")[0].strip()
            if address and device_index is not None:
                row[device_index] = address
                self.has_addresses = True
            yield line, row

    def _report_skipped(self, skipped: Counter[str], urls: UrlFilter) -> None:
        if zero_bytes := self._table.text.zero_bytes:
            self.warnings.append(f"discarded {zero_bytes:,} leading zero bytes, as logrotate can leave them")
        for reason, count in (self._table.skipped + skipped).items():
            self.warnings.append(f"skipped {count:,} of the log's lines: {reason}")
        if urls.has_skipped_much:
            self.caveat = (
                f"the results leave out {urls.skipped:,} of {urls.admitted + urls.skipped:,} requests, "
                f"because {urls.describe_skipped()}"
            )


@functools.lru_cache(maxsize=64)
def _parse_status(text: str) -> int | None:
    """Return the HTTP status in a cell, or None. Exports also write 200.0 and 200 OK."""
    try:
        number = float(text.strip().partition(" ")[0].replace(",", "."))
    except ValueError:
        return None
    return int(number) if 100 <= number < 600 and number.is_integer() else None

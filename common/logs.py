"""Writes the log to standard error: one line per event, as text or JSON, with control characters escaped."""

from __future__ import annotations

import json
import logging
import sys
import time

# Names of nodes and messages of peers may contain these: line ends, escape sequences, direction marks.
_UNPRINTABLE = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160))}
for _codes in (range(0x200B, 0x2010), range(0x2028, 0x202F), range(0x2066, 0x206A)):
    _UNPRINTABLE |= {code: f"\\u{code:04x}" for code in _codes}

REFUSALS_PERIOD_S = 60.0
REFUSALS_MAX = 10  # in each period, so that a scan of the network cannot fill the log
# A neighbour with a key of its own calls for ever: its line comes again so much later.
REFUSAL_AGAIN_S = 3600.0


class _TextFormatter(logging.Formatter):
    """`12:34:56.789 WARNING links: closing the connection …`, tracebacks indented below."""

    def format(self, record: logging.LogRecord) -> str:
        clock = time.strftime("%H:%M:%S", time.localtime(record.created))
        line = f"{clock}.{record.msecs:03.0f} {record.levelname} {_room(record)}: {escaped(record.getMessage())}"
        if record.exc_info:
            trace = self.formatException(record.exc_info).splitlines()
            line = "\n    ".join([line, *map(escaped, trace)])
        return line


class _JsonFormatter(logging.Formatter):
    """One JSON object per line."""

    def format(self, record: logging.LogRecord) -> str:
        event = {
            "time": time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "room": _room(record),
            "message": record.getMessage(),
        }
        if record.exc_info:
            event["traceback"] = self.formatException(record.exc_info)
        return json.dumps(event)


def escaped(text: str) -> str:
    """`text` with unprintable characters spelled out."""
    return text.translate(_UNPRINTABLE)


def formatter(log_format: str) -> logging.Formatter:
    """The formatter for `text` or `json`."""
    return _JsonFormatter() if log_format == "json" else _TextFormatter()


def set_up(log_format: str) -> None:
    """Send this process's log to standard error."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(formatter(log_format))
    logging.basicConfig(level=logging.INFO, handlers=[handler], force=True)
    logging.getLogger("zeroconf").setLevel(logging.CRITICAL)  # discovery/mdns.py logs its failures
    logging.getLogger("asyncio").addFilter(is_worth_a_line)


def is_worth_a_line(record: logging.LogRecord) -> bool:
    """False for a write to a TLS connection that has just broken: uvloop logs a traceback, and ends it as usual."""
    error = record.exc_info[1] if record.exc_info else None
    return not (isinstance(error, RuntimeError) and str(error).endswith("the handler is closed"))


class Refusals:
    """Picks the refusals to log: one per host and reason each hour, at most REFUSALS_MAX a minute in all."""

    def __init__(self) -> None:
        self._logged: dict[tuple[str, str], float] = {}  # and when
        self._period_ends_at = 0.0
        self._left = 0
        self._unlogged = 0

    def line(self, now: float, host: str, reason: str, what: str = "no connection with") -> str | None:
        """The log line for this refusal; None if it is only counted, and the next line reports the count."""
        if now >= self._period_ends_at:
            self._logged = {known: at for known, at in self._logged.items() if now - at < REFUSAL_AGAIN_S}
            self._period_ends_at, self._left = now + REFUSALS_PERIOD_S, REFUSALS_MAX
        if (host, reason) in self._logged or not self._left:
            self._unlogged += 1
            return None
        self._logged[host, reason] = now
        self._left -= 1
        more = f" (and {self._unlogged} refused since the last such line)" if self._unlogged else ""
        self._unlogged = 0
        return f"{what} {host}: {reason}{more}"


def _room(record: logging.LogRecord) -> str:
    return record.name.rpartition(".")[2]

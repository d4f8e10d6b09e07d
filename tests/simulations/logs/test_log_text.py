"""No line of a log fills the memory, and zero bytes cost no request."""

from __future__ import annotations

import gzip
import tracemalloc

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations.logs.log_text import LINE_BYTES_MAX, LogText
from edgecache.simulations.workloads.log import read_log

WEB_LOGS = {
    "combined": b'::1 - - [18/Dec/2026:10:00:00 +0000] "GET /a.jpg HTTP/1.1" 200 900\n',
    "web json": b'{"time": 1, "ip": "::1", "url": "/a.jpg", "status": 200}\n',
    "web csv": b"time,ip,url,status\n1,::1,/a.jpg,200\n",
}
LOGS = WEB_LOGS | {"csv": b"time,device,url\r\n1,::1,a\r\n", "json": b'{"time": 1, "device": "::1", "image": "a"}\n'}
LONG_LINE = b"x" * (LINE_BYTES_MAX + 1) + b"\r\n"


def write(directory, data):
    (directory / "access.log").write_bytes(data)
    return directory / "access.log"


@pytest.mark.parametrize("kind", LOGS)
@pytest.mark.parametrize("zeros", [1, 2, 3, LINE_BYTES_MAX - 5, 2 * LINE_BYTES_MAX + 2])
def test_requests_behind_zero_bytes_are_kept(tmp_path, kind, zeros):
    log = read_log(write(tmp_path, (bytes(zeros) + LOGS[kind]) * 2))
    assert (len(log), log.device_names) == (2, ["::1"])
    assert f"discarded {2 * zeros:,} leading zero bytes" in " ".join(log.warnings)


@pytest.mark.parametrize("kind", LOGS)
@pytest.mark.parametrize("encoding", ["utf-16-be", "utf-32-be"])
def test_big_endian_text_without_a_mark_is_refused_with_the_remedy(tmp_path, kind, encoding):
    with pytest.raises(InvalidValue, match=r"line 1: invalid byte 0x00\. Save the file as UTF-8"):
        read_log(write(tmp_path, LOGS[kind].decode().encode(encoding)))


@pytest.mark.parametrize("kind", LOGS)
def test_truncated_utf16_is_refused_with_the_cause(tmp_path, kind):
    with pytest.raises(InvalidValue, match=r"invalid UTF-16: truncated data\. Save the file as UTF-8"):
        read_log(write(tmp_path, LOGS[kind].decode().encode("utf-16")[:-1]))


@pytest.mark.parametrize("kind", WEB_LOGS)
def test_web_log_skips_long_lines(tmp_path, kind):
    log = read_log(write(tmp_path, (LONG_LINE + WEB_LOGS[kind]) * 2 + LONG_LINE.strip()))
    assert len(log) == 2
    assert "skipped 3 of the log's lines: longer than 1 MiB" in log.warnings


@pytest.mark.parametrize(
    ("start", "reason"),
    [
        (LOGS["csv"], "line 3: longer than the limit of 1 MiB. Shorten"),
        (LOGS["json"] * 60, "line 61: longer than the limit of 1 MiB"),
        (b'[{"time": "', "line 1: longer than the limit of 1 MiB. Convert with: jq -c"),
    ],
    ids=["csv", "json", "array"],
)
def test_other_tables_are_refused_for_a_long_line(tmp_path, start, reason):
    with pytest.raises(InvalidValue, match=reason):
        read_log(write(tmp_path, start + LONG_LINE))


@pytest.mark.parametrize("char", ["x", "é"])
def test_limit_counts_bytes_without_the_line_break(tmp_path, char):
    longest = char * (LINE_BYTES_MAX // len(char.encode()))
    text = LogText(write(tmp_path, f"{longest}\r\n{longest}x\r\nend".encode()))
    assert list(map(len, text.read_lines(skip_long=True))) == [len(longest) + 1, 1, 3]


@pytest.mark.parametrize("filler", [b"\0", b"x"])
def test_long_line_is_never_held(tmp_path, filler):
    path = write(tmp_path, gzip.compress(filler * LINE_BYTES_MAX) * 16 + gzip.compress(b"\n" + LOGS["combined"]))
    tracemalloc.start()
    try:
        assert len(read_log(path)) == 1
        assert tracemalloc.get_traced_memory()[1] < 8 * LINE_BYTES_MAX
    finally:
        tracemalloc.stop()

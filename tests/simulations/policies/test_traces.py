"""Trace file parsing and its error messages."""

from __future__ import annotations

import gzip
from pathlib import Path

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations.policies import traces
from edgecache.simulations.policies.traces import Trace


def compressed(content: bytes) -> bytes:
    return gzip.compress(content, mtime=0)  # A fixed mtime keeps the test ID stable.


def write_trace(path: Path, text: str) -> Path:
    path.write_bytes(gzip.compress(text.encode()) if path.suffix == ".gz" else text.encode())
    return path


def test_64_bit_keys_are_numbered(tmp_path: Path) -> None:
    path = tmp_path / "street.u64.gz"
    path.write_bytes(compressed(b"".join(key.to_bytes(8, "little") for key in [7, 2**64 - 1, 7, 0])))
    assert traces.read(path) == Trace("street", [1, 2, 1, 0], [1, 1, 1])


@pytest.mark.parametrize("name", ["street.csv", "street.csv.gz"])
@pytest.mark.parametrize("heading", ["", "time,key,size\n"])
def test_lines_have_a_key_and_a_size(tmp_path: Path, name: str, heading: str) -> None:
    path = write_trace(tmp_path / name, f"{heading}0,a,100\n0.5,b,7\n1,a,100\n")
    assert traces.read(path) == Trace("street", [0, 1, 0], [100, 7])


def test_the_access_log_of_a_node_is_a_trace(tmp_path: Path) -> None:
    rows = "".join(f"{time},porch,{digest * 64}\n" for time, digest in enumerate("aba"))
    assert traces.read(write_trace(tmp_path / "log.csv", f"time,device,digest\n{rows}")).keys == [0, 1, 0]


def test_byte_order_mark_is_ignored(tmp_path: Path) -> None:
    assert traces.read(write_trace(tmp_path / "street.csv", "\ufefftime,key\n0,a\n")).keys == [0]


@pytest.mark.parametrize(
    "text",
    [
        "time,key,size\n0,a,100\n\n0.5,b,7\n1,a,100\n\n\n",
        "0.0,a,100.0\n0.5,b,7.0\n1.0,a,100.0\n",
        "A street\n\nsize;more;key;time\n100;x;a;0\n7;x;b;0,5\n100;x;a;1\n",
        "0;a;100\n0,5;b;7\n1;a;100\n",
        "1,a,100\n0,a,100\n0.5,b,7\n",
        '{"ts": 0, "url": "a", "size": 100}\n{"ts": 0.5, "url": "b", "size": 7}\n{"ts": 1, "url": "a", "size": 100}',
        "time,key,size\n2026-12-18T09:00:00Z,a,100\n2026-12-18T09:00:00.5Z,b,7\n2026-12-18T09:00:01Z,a,100\n",
    ],
)
def test_trace_is_read_in_every_export_format(tmp_path: Path, text: str) -> None:
    assert traces.read(write_trace(tmp_path / "street.CSV", text)) == Trace("street", [0, 1, 0], [100, 7])


def test_unknown_size_comes_from_another_row_or_the_mean(tmp_path: Path) -> None:
    trace = traces.read(write_trace(tmp_path / "street.csv", "0,a,-\n1,b,0\n2,c,30\n3,a,10\n4,d\n"))
    assert trace.sizes == [10, 20, 30, 20]


def test_entry_size_defaults_to_one(tmp_path: Path) -> None:
    assert traces.read(write_trace(tmp_path / "street.csv", "0,a\n1,b\n")).sizes == [1, 1]


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("2,c,3,4", "'2,c,3,4' is not time,key[,size]"),
        ("noon,c,3", "time 'noon' is not a number"),
        ("nan,c,3", "time 'nan' is not a number"),
        ("2,,3", "missing key"),
        ("2,c,-1", "size '-1' is not an integer from 0 to 1000000000000000"),
        ("2,c,1000000000000001", "size '1000000000000001' is not an integer from 0 to 1000000000000000"),
        ("2,c,many", "size 'many' is not an integer from 0 to 1000000000000000"),
    ],
)
def test_malformed_line_is_reported(tmp_path: Path, line: str, reason: str) -> None:
    path = write_trace(tmp_path / "street.csv", f"0,a,1\n1,b,1\n{line}\n3,d,1\n")
    with pytest.raises(InvalidValue) as error:
        traces.read(path)
    assert str(error.value) == f"{path}, line 3: {reason}"


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("street.txt", b"", "the file contains no requests"),
        ("street.u64.gz", compressed(b"123456789"), "9 bytes is not a whole number of 64-bit keys"),
        ("street.u64.gz", compressed(b""), "the file contains no requests"),
        ("street.u64.gz", b"12345678", "Not a gzipped file (b'12')"),
        ("street.u64.gz", compressed(b"12345678")[:-9], "Compressed file ended before"),
        ("street.csv", b"time,key\n", "the file contains no requests"),
        ("street.csv", b"1,a\n\xff\xfe,b\n", r"line 2: time '\udcff\udcfe' is not a number"),
    ],
)
def test_invalid_trace_file_is_rejected(tmp_path: Path, name: str, content: bytes, reason: str) -> None:
    path = tmp_path / name
    path.write_bytes(content)
    with pytest.raises(InvalidValue) as error:
        traces.read(path)
    assert str(error.value).startswith(str(path))
    assert reason in str(error.value)


def test_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(InvalidValue, match=r"street\.csv: No such file"):
        traces.read(tmp_path / "street.csv")

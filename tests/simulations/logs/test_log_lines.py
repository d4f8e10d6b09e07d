"""A request and its client are found whatever surrounds them."""

from __future__ import annotations

import os
import time

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations.logs import tables
from edgecache.simulations.workloads.log import read_log

REQUEST = ' [18/Dec/2026:10:00:00 +0100] "GET /a.jpg HTTP/1.1" 200 512 "-" "a,time,ip,url,b"\n'
CLIENTS = {
    "10.0.0.1 - -": "10.0.0.1",
    "10.0.0.2 - Doe, Mary - Ann": "10.0.0.2",
    "10.0.0.3 ident shop user": "10.0.0.3",
    "10.0.0.4, 172.16.0.1, 172.16.0.2 - -": "10.0.0.4",
    '"10.0.0.5,172.16.0.1" - -': "10.0.0.5",
    "10.0.0.6 192.168.0.1 -": "10.0.0.6",
    "10.0.0.7 (172.16.0.1, 172.16.0.2) - -": "10.0.0.7",
    "2001:db8::, ::1 - -": "2001:db8::",
    "::ffff:10.0.0.8 - -": "::ffff:10.0.0.8",
    "kiosk.example - shop user": "kiosk.example",
}


def read(directory, text):
    (directory / "access.log").write_text(text)
    return read_log(directory / "access.log")


@pytest.mark.parametrize(
    "prefix",
    [
        "",
        "shop.example ",
        "127.0.1.1:443 ",
        "web-1  | ",
        "\x1b[36mweb-1  | \x1b[0m",
        "2026-12-18T09:00:00.123456789Z ",
        "[pod/web-5d/nginx] ",
        "Dec 18 10:00:00 192.168.0.9 nginx[71]: ",
        "<190>1 2026-12-18T09:00:00Z gateway nginx - - - ",
    ],
)
def test_client_is_found_after_any_prefix(tmp_path, prefix):
    log = read(tmp_path, "".join(prefix + fields + REQUEST for fields in CLIENTS))
    assert log.device_names == list(CLIENTS.values())


@pytest.mark.parametrize("line", ["[Fri Dec 18 2026] [core:notice] up", '{"msg": "up"}', "10:00:00,123 INFO a, b"])
def test_startup_lines_are_skipped_up_to_a_limit(tmp_path, monkeypatch, line):
    text = f"{line}\n" * 500 + "::1 - -" + REQUEST
    assert read(tmp_path, text).warnings[0] == "skipped 500 of the log's lines: not in access log format"
    monkeypatch.setattr(tables, "STARTUP_LINES_MAX", 500)
    with pytest.raises(InvalidValue):
        read(tmp_path, text)


def test_table_may_have_a_bracketed_title_and_quote_a_request(tmp_path):
    text = "[export]\ntime\tdevice\timage\traw\n1\tcam\tb.jpg\t::1 - -" + REQUEST.replace(",", " ")
    assert read(tmp_path, text).device_names == ["cam"]


@pytest.mark.parametrize("filler", ["a", " ", "1:", " (", ", ", REQUEST[:36]])
def test_long_lines_are_read_quickly(tmp_path, filler):
    junk = filler * (300_000 // len(filler))
    started = time.process_time()
    assert read(tmp_path, f"{REQUEST[:36]}{junk}\n{junk} x ::1 - -{REQUEST}").device_names == ["::1"]
    assert time.process_time() - started < 2


def test_pipe_is_refused_without_waiting_for_it(tmp_path):
    os.mkfifo(tmp_path / "pipe.log")
    with pytest.raises(InvalidValue, match="cannot be a pipe"):
        read_log(tmp_path / "pipe.log")

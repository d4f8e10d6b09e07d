"""A web server's log gets the same rules in every format, and other tables get none of them."""

from __future__ import annotations

import csv
import json
import random
import tracemalloc

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations import cli
from edgecache.simulations.logs.log_reader import LogReader
from edgecache.simulations.logs.tables import TableReader
from edgecache.simulations.replay import fit_to_log, load_requests
from edgecache.simulations.scenario import load_scenario
from edgecache.simulations.workloads.log import read_log

COMBINED = '{remote_addr} - - [{time_local}] "{request_method} {request_uri} HTTP/1.1" {status} {bytes_sent} "-" "-"\n'
AS_WEB_LOG = "the table has URLs and HTTP statuses, so it was read as a web server's log"


def visit_shop(views=30, signature_bits=64):
    """Return nginx's fields for page views that each show one of ten signed photographs and a new camera frame."""
    rng = random.Random(1)
    events = []
    for view in range(views):
        photo = f"/{view % 10}.jpg?signature={rng.getrandbits(signature_bits)}"
        for method, url, status, size in (
            ("GET", "/app.js", 200, 5000),
            ("GET", photo, 200, 40_000 + 977 * (view % 10) + 1583 * (view % 7 == 6)),
            ("GET", "/latest.jpg", 200, rng.randrange(50_000, 90_000)),
            ("GET", "/gone.jpg", 404, 150),
            ("PUT", "/upload.jpg", 200, 150),
        ):
            event = {"time_local": f"18/Dec/2026:10:00:{view % 60:02} +0000", "host": "shop.example"}
            event |= {"remote_addr": f"10.0.0.{view % 4}", "request_method": method, "request_uri": url}
            events.append(event | {"status": status, "bytes_sent": size})
    return events


def write(directory, events, suffix):
    path = directory / f"access.{suffix}"
    with path.open("w", newline="") as file:
        if suffix == "csv":
            csv.writer(file).writerows([events[0], *(event.values() for event in events)])
        elif suffix == "json":
            file.writelines(json.dumps(event) + "\n" for event in events)
        else:
            file.writelines(map(COMBINED.format_map, events))
    return path


def read(directory, text, **options):
    (directory / "log.csv").write_text(text)
    return read_log(directory / "log.csv", **options)


def test_same_traffic_gives_the_same_hit_rates_in_every_format(tmp_path, capsys):
    comparisons = []
    for suffix in ("log", "json", "csv"):
        flags = ["--workload", str(write(tmp_path, visit_shop(), suffix)), "--json", str(tmp_path / "out.json")]
        assert cli.main(["cluster", *flags, "--model", "2KiB", "--quiet"]) == 0
        assert (AS_WEB_LOG in capsys.readouterr().out) == (suffix != "log")
        result = json.loads((tmp_path / "out.json").read_text())
        assert (result["requests"], result["unique_images"], result["addresses"]) == (60, 40, 4)
        assert result["hit_rate"] == pytest.approx(1 / 3, abs=1e-5)
        comparisons.append(result["comparison"])
    assert comparisons[0] == comparisons[1] == comparisons[2]


def test_parquet_may_be_a_web_log(tmp_path):
    table = pytest.importorskip("pyarrow").Table.from_pylist(visit_shop())
    pytest.importorskip("pyarrow.parquet").write_table(table, tmp_path / "log.parquet")
    assert read_log(tmp_path / "log.parquet").digests == read_log(write(tmp_path, visit_shop(), "log")).digests


@pytest.mark.parametrize("column", ["path", "URL", "uri", "request_uri"])
@pytest.mark.parametrize("status", ["200", "200.0", "2E+02", " 200 OK"])
def test_urls_and_statuses_make_a_web_log_without_a_method(tmp_path, column, status):
    log = read(tmp_path, f"time,ip,{column},Status Code\n1,a,/b.jpg,\n2,a,/,{status}\n3,a,/a.jpg,{status}\n")
    assert len(log) == 1
    assert log.warnings[:2] == [AS_WEB_LOG, "skipped 1 of the log's lines: no HTTP status"]


@pytest.mark.parametrize(
    ("header", "cells"), [("image,url,status", "/a.jpg,200"), ("url,status,status", "ok,1"), ("url,bytes", "200")]
)
def test_other_tables_keep_every_row_and_their_host(tmp_path, header, cells):
    log = read(tmp_path, f"time,host,ip,{header}\n1,till,::1,/,{cells}\n2,till,::1,/a.jpg,{cells}\n")
    assert (len(log), log.device_names, len(log.all_warnings)) == (2, ["till"], 1)


@pytest.mark.parametrize(("cells", "reason"), [("GET,/p/1", "--image-urls '^/p/'"), ("POST,/1.jpg", "successful GET")])
def test_table_of_which_nothing_would_remain_is_read_whole_with_a_warning(tmp_path, cells, reason):
    log = read(tmp_path, f"time,host,ip,method,url,status\n1,till,::1,{cells},200\n2,till,::1,{cells},500\n")
    assert (len(log), log.device_names, len(log.warnings)) == (2, ["till"], 1)
    assert reason in log.caveat


@pytest.mark.parametrize("column", ["status", "remark"])
def test_pattern_selects_the_rows_of_any_table(tmp_path, column):
    text = f"time,ip,url,{column}\n1,a,/p/1,200\n2,b,/icon.png,200\n"
    assert read(tmp_path, text, image_urls="^/p/").device_names == ["a"]
    with pytest.raises(InvalidValue, match="do not match --image-urls /q/"):
        read(tmp_path, text, image_urls="/q/")


@pytest.mark.parametrize(("column", "device"), [("host", "::1"), ("hostname", "::1"), ("camera", "x"), ("device", "x")])
def test_only_a_host_yields_to_the_address(tmp_path, column, device):
    log = read(tmp_path, f'time,{column},remote_addr,url,status\n1,x,"::1, ::2",/a.jpg,200\n')
    assert log.device_names == [device]
    assert bool(log.addresses) == (device == "::1")


def test_log_without_a_url_column_is_told_which_to_add(tmp_path):
    with pytest.raises(InvalidValue, match="URLs as request_uri"):
        read(tmp_path, '{"time": 1, "ip": "::1", "request": "GET /a.jpg HTTP/1.1", "status": 200}')


def test_encoder_site_and_entry_size_still_count(tmp_path):
    rows = ["1,a,/a.jpg?s=1,200,90,m,north,700", "2,a,/a.jpg?s=2,200,90,n,north,800", "3,a,/a.jpg?s=3,200,90,m,south,"]
    log = read(tmp_path, "\n".join(["time,ip,url,status,bytes,model,site,entry_bytes", *rows]))
    assert (log.images.tolist(), log.entry_sizes.tolist(), log.sites.tolist()) == ([0, 1, 0], [700, 800], [0, 0, 1])
    (tmp_path / "list.txt").write_text("/a.jpg?s=3")
    scenario = load_scenario("retail", {"workload": str(tmp_path / "log.csv"), "library": str(tmp_path / "list.txt")})
    assert load_requests(fit_to_log(scenario)).in_library.tolist() == [True, True]


@pytest.mark.parametrize(
    ("columns", "images"),
    [("bytes_sent,content_length", 1), ("bytes,x", 1), ("body_bytes_sent,bytes_sent", 2), ("content_length,x", 2)],
)
def test_size_of_a_body_includes_no_handshake(tmp_path, columns, images):
    log = read(tmp_path, f"time,ip,url,status,{columns}\n1,a,/a.jpg,200,41583,0\n2,a,/a.jpg,200,40000,0\n")
    assert (len(log.ids), log.sizes[0]) == (images, 41_583)


def test_web_table_keeps_its_regional_dates_and_line_numbers(tmp_path):
    text = "time;ip;url;status;bytes\n1/2/2026 9:00:00;a;/a.jpg;200;900,0\n13/2/2026 9:00:00;a;/a.jpg;304;-\n"
    assert read(tmp_path, text).times.tolist() == [0, 12 * 86_400]
    with pytest.raises(InvalidValue, match="line 3: bytes 'many'"):
        read(tmp_path, text.replace("-", "many"))


@pytest.mark.parametrize("suffix", ["json", "csv"])
def test_rows_are_streamed(tmp_path, suffix):
    path = write(tmp_path, visit_shop(600, signature_bits=12_000), suffix)
    tracemalloc.start()
    try:
        read_log(path)
        assert tracemalloc.get_traced_memory()[1] < path.stat().st_size / 3
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("suffix", ["log", "json", "csv"])
def test_lines_that_a_server_appends_meanwhile_are_ignored(tmp_path, suffix):
    path = write(tmp_path, visit_shop(), suffix)
    rows = LogReader(TableReader(path, ("time", "key"), ("size",))).rows()
    next(rows)
    with path.open("a") as file:
        file.write(path.read_text()[:-40])
    assert len(list(rows)) == 59

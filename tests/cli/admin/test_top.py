"""Tests for the rates and the table of `edgecache top`."""

from __future__ import annotations

from typing import Any

from edgecache.cli.admin.top import ClusterSnapshot, compute_rates, extract_stats, format_table

HITS = {"memory": 0, "disk": 0, "peer": 0, "cloud": 0}


def stats(requests: int, hits: dict[str, int] | None = None, **others: int) -> dict[str, Any]:
    counters = {"requests": requests, "misses": 0, "encodes": 0, "evictions": 0, "bytes_in": 0, "bytes_out": 0}
    return counters | {"items": 7, "used_bytes": 50, "capacity_bytes": 100} | others | {"hits": HITS | (hits or {})}


def reading(at: float, **by_name: dict[str, Any] | None) -> ClusterSnapshot:
    rows = [
        {"id": name, "name": name, "state": "alive", "http": f"http://{name}", "used_bytes": 1, "capacity_bytes": 2}
        for name in by_name
    ]
    return ClusterSnapshot(at, {"node": {"id": "b"}, "members": rows}, by_name)


def test_rates_are_per_second_and_the_responding_node_is_first() -> None:
    before = reading(10.0, a=stats(0), b=stats(100, {"memory": 50}))
    after = reading(12.0, a=stats(0), b=stats(300, {"memory": 200, "peer": 30}, misses=20, encodes=10, bytes_in=4096))
    first, second = compute_rates(before, after)
    assert (first["name"], second["name"]) == ("b", "a")
    assert (first["requests_per_s"], first["encodes_per_s"], first["bytes_in_per_s"]) == (100.0, 5.0, 2048.0)
    assert first["hits_per_s"] == {"memory": 75.0, "disk": 0.0, "peer": 15.0, "cloud": 0.0}
    assert first["hit_ratio"] == 0.9
    assert (first["items"], first["used_bytes"]) == (7, 50)
    assert second["hit_ratio"] is None


def test_member_stats_are_passed_through() -> None:
    ahead = {"sequence": {"used": 3, "wasted": 1}, "hour": {"used": 0, "wasted": 0}}
    now = stats(10, evictions=4) | {"prefetch": ahead, "utilisation": 0.98, "evictions_by_reason": {"capacity": 4}}
    [row] = compute_rates(reading(0.0, a=stats(0)), reading(2.0, a=now))
    assert (row["evictions_per_s"], row["prefetch_precision"], row["utilisation"]) == (2.0, 0.75, 0.98)
    assert row["evictions_by_reason"] == {"capacity": 4}
    assert "75" in format_table([row])[1].split()


def test_unresponsive_or_restarted_member_has_no_rates() -> None:
    unresponsive = compute_rates(reading(0.0, a=stats(5)), reading(1.0, a=None))
    restarted = compute_rates(reading(0.0, a=stats(5)), reading(1.0, a=stats(2)))
    new = compute_rates(reading(0.0), reading(1.0, a=stats(2)))
    for (row,) in (unresponsive, restarted, new):
        assert row["requests_per_s"] is None
        assert "-" in format_table([row])[1]


def test_members_that_cannot_be_asked_have_rates_through_the_node() -> None:
    def through_node(count, memory):
        counters = {"requests": count, "misses": 0, "encodes": 0, "bytes_in": 0, "bytes_out": 0, "hits": count}
        member = {"id": "a", "lookups": HITS | {"disk": count, "miss": 0}, "memory": memory, **counters}
        return extract_stats({"members": [member, {"id": "off", "lookups": None}]})

    memory = {"features": 7, "used_bytes": 50, "capacity_bytes": 100, "evictions": 0}
    rows = compute_rates(reading(0.0, **through_node(0, memory)), reading(2.0, **through_node(10, memory)))
    assert format_table(rows)[1].split()[2:6] == ["5.0", "100.0", "0", "5.0"]
    assert format_table(rows)[1].endswith("7      50 %")
    (older,) = compute_rates(reading(0.0, **through_node(0, None)), reading(2.0, **through_node(10, None)))
    assert (older["requests_per_s"], older["evictions_per_s"], older["features"]) == (5, None, None)


def test_several_members_are_summed_in_the_last_line() -> None:
    before = reading(0.0, a=stats(0), b=stats(0), c=None)
    after = reading(1.0, a=stats(30, {"memory": 30}), b=stats(50, {"memory": 40}, misses=10), c=None)
    *_, total = format_table(compute_rates(before, after))
    assert total.split()[:5] == ["2", "nodes", "80", "87.5", "70"]
    assert total.endswith("14     50 %")


def test_duplicate_host_names_are_disambiguated() -> None:
    rows = compute_rates(reading(0.0, a=stats(0), b=stats(0)), reading(1.0, a=stats(0), b=stats(0)))
    for row in rows:
        row["name"] = "raspberrypi"
    assert [line.split("  ")[0] for line in format_table(rows)[1:3]] == ["raspberrypi b", "raspberrypi a"]


def test_narrow_terminal_drops_optional_columns() -> None:
    long = {"camera-in-the-entrance-hall-of-the-north-wing": stats(90, {"memory": 80}, misses=10, bytes_in=1 << 30)}
    rows = compute_rates(reading(0.0, **{name: stats(0) for name in long}), reading(1.0, **long))
    table = format_table(rows, 60)
    assert all(len(line) <= 60 for line in table)
    assert table[0].split()[:1] == ["NAME"]
    assert {"REQ/S", "HIT", "USED"} <= set(table[0].split())
    assert table[1].startswith("camera-in-the-entrance-…")
    assert len(format_table(rows, 300)[0].split()) == len(format_table(rows)[0].split())


def test_member_names_are_escaped() -> None:
    rows = compute_rates(reading(0.0, a=stats(0)), reading(1.0, a=stats(0)))
    rows[0]["name"] = "\x1b[2Jgone"
    assert "\x1b" not in "".join(format_table(rows))

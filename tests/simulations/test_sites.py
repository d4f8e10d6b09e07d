"""Other sites and a library fill the bucket, and reports say what the cloud gains, costs and assumes."""

from __future__ import annotations

import json
import sys
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
from edgecache.simulations import cli
from edgecache.simulations.replay import load_requests
from edgecache.simulations.scenario import load_scenario

# Both sites have a "till". The other site sees "early" and "shared" in time, but "late" only after this one.
LOG = """time,site,device,image
100,here,till,own
0,there,till,early
105,there,till,shared
110,here,till,early
120,here,till,shared
130,here,till,late
140,there,till,late
150,here,till,own
"""


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("log.csv").write_text(LOG)


def replay(*flags):
    assert cli.main(["cluster", "--workload", "log.csv", "--json", "out.json", *flags]) == 0
    return json.loads(Path("out.json").read_text())


def test_cloud_serves_what_another_site_encoded_earlier():
    result = replay()
    assert (result["scenario"]["sites"], result["scenario"]["devices"], result["requests"]) == (2, 1, 5)
    assert result["hit_rate_from"] == {"device": 0.2, "peers": 0.0, "cloud": 0.4}
    assert result["best_hit_rate_by_setup"] == {"local": 0.2, "cluster": 0.2, "cluster_cloud": 0.6}
    assert result["comparison"]["cluster"]["hit_rate"] == 0.2
    assert replay("--sites", "1")["best_hit_rate"] == 0.2


def test_busiest_site_is_simulated_unless_one_is_named():
    rows = "0,east,till,a 1,south,till,b 2,south,till,c 10,North_1,till,a 20,NORTH1,till,b 30,_north__1,till,c"
    Path("log.csv").write_text("time,site,device,image\n" + rows.replace(" ", "\n").replace("_", " "))
    for flags, expected in (
        ((), ("North 1", 3, 3, 3)),
        (("--sites", "1"), ("North 1", 1, 3, 0)),
        (("--sites", "2"), ("North 1", 2, 3, 1)),
        (("--site", "SOUTH"), ("south", 3, 2, 0)),
    ):
        result = replay(*flags)
        scenario = result["scenario"]
        assert (scenario["site"], scenario["sites"], result["requests"], result["misses"]["elsewhere"]) == expected
        is_warned = any("3 sites, and the results are for" in warning for warning in result["warnings"])
        assert is_warned == ("--site" not in flags)


def test_listed_library_is_served_and_not_uploaded():
    Path("list.txt").write_text(f"late\r\n\n{sha256(b'own').hexdigest()}  photos/own.jpg\nunused\n")
    result = replay("--library", "list.txt", "--cloud-ms", "20")
    assert (result["library_images"], result["hit_rate"], result["best_hit_rate"]) == (3, 1.0, 1.0)
    assert result["bytes"]["uplink_up"] < 20_000


def test_latency_decides_whether_the_cloud_wins():
    assert replay("--cloud-ms", "5")["latency_ms"]["cloud"]["mean"] < 50
    assert replay("--cloud-ms", "2000")["answers"]["cloud"] == 0


def test_month_repeats_the_run_and_adds_storage():
    result = replay()
    month, runs = result["monthly_usd"], 730 / result["scenario"]["hours"]
    assert month["store"] == pytest.approx(runs * result["price_usd"]["store"], rel=1e-4)
    assert month["storage"] == pytest.approx(runs * 2 * 152_276 * 0.023e-9, rel=0.01)
    assert result["comparison"]["cluster"]["monthly_usd"]["all"] == 0


@pytest.mark.parametrize(("flags", "disk"), [((), "4 GiB of disk"), (("--disk", "0"), "no disk")])
def test_report_states_its_assumptions(flags, disk, capsys):
    replay(*flags)
    output = capsys.readouterr()
    assert f"2 GiB of memory and {disk} per device; a cloud 170 ms away over wan, with 1 other site" in output.out
    assert "can reach" not in output.err


def test_terminal_gets_bounds_and_run_time_before_the_run(capsys, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(cli.comparison, "run_setups", interrupt)
    assert cli.main(["cluster", "--workload", "log.csv"]) == 130
    assert "in a cluster and 60.0% with the cloud.\nThe simulation will take about 1 s." in capsys.readouterr().err


def test_sites_and_libraries_share_only_the_catalog():
    alone, chain = (
        load_requests(load_scenario("retail", {"hours": 1, **settings}))
        for settings in ({"library": "50%"}, {"library": "100%", "sites": 5})
    )
    assert np.array_equal(alone.images, chain.images)
    assert (alone.library_images, chain.library_images) == (1500, 3000)
    is_shared = np.isfinite(chain.shared_at)
    assert is_shared.any()
    assert chain.in_library[is_shared].all()
    assert not chain.in_library.all()


@pytest.mark.parametrize(
    ("flags", "reason"),
    [
        ("--workload log.csv --sites 3", "sites = 3: log.csv has only 2"),
        ("--workload log.csv --site moon", "unknown site 'moon'; choose from 'here', 'there'"),
        ("--scenario retail --site 5", "only a log's sites have names"),
        ("--workload log.csv --library missing", "library missing: No such file"),
        ("--scenario retail --sites 0", "sites = 0: expected 1 to 10000"),
        ("--scenario retail --sites 10000", "at most 20,000,000: reduce sites or hours"),
        ("--scenario retail --library 101%", "'101%': expected a share from 0% to 100%"),
        ("--scenario retail --library 0.3", "'0.3': expected a share such as 30%"),
        ("--scenario retail --cloud-ms nan", "cloud_ms = nan: expected more than 0 and at most 60000"),
        ("--scenario drones --sites 2", "workload drones has no catalog"),
    ],
)
def test_invalid_setting_is_explained(flags, reason, capsys):
    assert cli.main(["cluster", *flags.split()]) == 2
    assert reason in capsys.readouterr().err

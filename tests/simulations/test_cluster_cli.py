"""The `edgecache-sim cluster` command and its report, JSON and plot output."""

from __future__ import annotations

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from edgecache.simulations import cli, outputs
from edgecache.simulations.results.report import format_report
from edgecache.simulations.scenario import SCENARIOS, load_scenario

SHORT = ["--devices", "3", "--hours", "0.03", "--quiet"]


def test_the_table_has_sources_latency_and_costs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "run.json"
    assert cli.main(["cluster", "--scenario", "retail", *SHORT, "--seed", "5", "--json", str(out)]) == 0
    output = capsys.readouterr()
    assert output.err == ""
    for word in (
        "memory",
        "encoder",
        "no cache  local cache  cluster  cluster + cloud  best possible",
        "Cloud inference without a cache",
        "hit rate",
        "kJ above idle",
        "n2",
    ):
        assert word in output.out
    result = json.loads(out.read_text())
    assert (result["scenario"]["name"], result["scenario"]["seed"], result["scenario"]["devices"]) == ("retail", 5, 3)
    assert len(result["by_hour"]) == 1
    assert "hour  requests" not in output.out
    assert len(result["by_device"]) == 3


def test_only_a_terminal_omits_counts_of_zero(tmp_path: Path) -> None:
    out = tmp_path / "run.json"
    assert cli.main(["cluster", "--scenario", "retail", *SHORT, "--json", str(out)]) == 0
    result = json.loads(out.read_text()) | {"delegated": 1, "fetched_ahead": {"all": 0, "in_time": 0}}
    assert ": 1 encode delegated\n" in format_report(result, for_terminal=True)
    assert ": 1 encodes delegated, 0 of 0 prefetches used\n" in format_report(result)


def test_a_flag_or_a_table_gives_the_figures_of_the_link(tmp_path: Path) -> None:
    def run(*flags: str) -> tuple[str, float]:
        out = tmp_path / "run.json"
        assert cli.main(["cluster", *flags, *SHORT, "--json", str(out)]) == 0
        result = json.loads(out.read_text())
        return result["scenario"]["link"], result["latency_ms"]["mean"]

    file = tmp_path / "home.toml"
    file.write_text("[link]\nmbit = 10\ndelay_ms = 20")
    link, mean_ms = run("--scenario", str(file))
    assert link == "wifi:mbit=10,delay_ms=20"
    assert run("--scenario", str(file), "--link", "wifi:mbit=1000,delay_ms=0.2")[1] < mean_ms
    assert load_scenario(str(file), {"link": {"mbit": 5}}).link == "wifi:delay_ms=20,mbit=5"
    assert load_scenario(str(file), {"link": {"kind": "lan"}}).link == "lan"


def test_a_seed_gives_the_same_bytes_under_any_hash_seed(tmp_path: Path) -> None:
    written = []
    for hash_seed in ("0", "12345"):
        out = tmp_path / f"{hash_seed}.json"
        script = "import sys; from edgecache.simulations.cli import main; sys.exit(main(sys.argv[1:]))"
        subprocess.run(
            [sys.executable, "-c", script, "cluster", "--scenario", "churn", "--devices", "3", "--hours", "0.05",
             "--quiet", "--json", str(out)],
            check=True, stdout=subprocess.DEVNULL, env={**os.environ, "PYTHONHASHSEED": hash_seed},
        )  # fmt: skip
        written.append(out.read_bytes())
    assert written[0] == written[1]


def test_the_table_lists_each_hour_of_a_longer_run(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = tmp_path / "log.csv"
    log.write_text("time,device,image\n0,till,a\n3600,till,a\n")
    assert cli.main(["cluster", "--workload", str(log), "--quiet"]) == 0
    table = capsys.readouterr().out.split("\n\n")[3].splitlines()
    assert [line.split()[:3] for line in table] == [["hour", "requests", "memory"], ["0", "1", "0"], ["1", "1", "1"]]


def test_injected_failures_are_not_logged(capfd: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["cluster", "--scenario", "cloud-outage", *SHORT]) == 0
    assert capfd.readouterr().err == ""


@pytest.mark.skipif(importlib.util.find_spec("matplotlib") is None, reason="needs matplotlib")
def test_device_names_stay_text_in_reports_and_plots(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log, path = tmp_path / "log.csv", tmp_path / "run.png"
    log.write_text("time,device,image\n0,$\\till$,a\n5,\x1b[2J,a\n")
    assert cli.main(["cluster", "--workload", str(log), "--plot", str(path)]) == 0
    assert "\n\\x1b[2J " in capsys.readouterr().out
    assert path.read_bytes().startswith(b"\x89PNG")


def test_the_same_day_is_simulated_on_other_hardware(capsys: pytest.CaptureFixture[str]) -> None:
    flags = ["--profile", "jetson-orin-nano", "--memory", "8MiB", "--link", "lan"]
    assert cli.main(["cluster", "--scenario", "retail", *SHORT, *flags]) == 0
    assert capsys.readouterr().out.startswith("retail: 3 × jetson-orin-nano, 8 MiB each, vit-b16, lan, 1.8 min")
    assert cli.main(["cluster", "--scenario", "retail", "--memory", "lots"]) == 2
    assert "memory: 'lots': expected a size such as 512MiB" in capsys.readouterr().err


def test_scenario_loads_from_toml(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "shop.toml"
    path.write_text(
        'scenario = "kiosks"\ndevices = 2\nhours = 0.03\nmemory = "8MiB"\npolicy = "s3-fifo"\nlink = "lan"\n'
        '[workload]\nkind = "retail"\noverlap = 0.9\n'
    )
    assert cli.main(["cluster", "--scenario", str(path), "--quiet"]) == 0
    assert capsys.readouterr().out.startswith("shop: 2 × x86-mini-pc, 8 MiB each, vit-b16, lan, 1.8 min, s3-fifo")


def test_parameter_may_precede_workload_key(tmp_path: Path) -> None:
    path = tmp_path / "shop.toml"
    path.write_text('overlap = 0.9\n[workload]\nkind = "kiosks"\ncatalogue = 50\n')
    assert load_scenario(str(path), {}).parameters == {"overlap": 0.9, "catalogue": 50}


def test_writability_check_preserves_existing_file(tmp_path: Path) -> None:
    existing, new = tmp_path / "there.json", tmp_path / "new.json"
    existing.write_text("{}")
    outputs.check_writable(existing)
    outputs.check_writable(new)
    assert existing.read_text() == "{}"
    assert not new.exists()


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("devices = 0", "devices = 0: expected 1 to"),
        ("devices = 1025", "devices = 1025: expected 1 to 1024"),
        ("seed = -1", "seed = -1: expected 0 to 9007199254740991"),
        ('disk = "9000TiB"', "disk of 9895604649984000 bytes is too large: the limit is 1125899906842624"),
        ('scenario = ["retail"]', "unknown scenario ['retail']; choose from retail"),
        ("devices = 2.5", "devices = 2.5: expected an integer"),
        ("hours = 0", "hours = 0: expected more than 0"),
        ("hours = nan", "hours = nan: expected more than 0"),
        ("memory = 0", "memory = 0: expected a positive size such as 128MiB"),
        ('memory = "1KiB"', "memory of 1024 bytes is too small: one entry needs"),
        ("memory = 1e9", "memory = 1000000000.0: expected an integer"),
        ('memory = "lots"', "memory: 'lots': expected a size such as 512MiB or 4GiB"),
        ('policy = "magic"', "unknown policy 'magic'; choose from fifo, lru"),
        (
            "[device]\nwheels = 4",
            "unknown device measurement 'wheels'; choose from encode_ms, encode_watts, answer_ms, message_ms",
        ),
        ("[device]\nencode_ms = 0", "encode_ms = 0 of device rpi5: expected more than 0, at most 1e+06"),
        ("[device]\nencode_ms = nan", "encode_ms = nan of device rpi5: expected more than 0"),
        ('[device]\nencode_ms = "fast"', "encode_ms = 'fast': expected a number"),
        ('device = "toaster"', "unknown device 'toaster'; choose from rpi4, rpi5"),
        ('model = "eye"', "unknown model 'eye'; choose from clip-b32"),
        ('link = "pigeon"', "unknown link 'pigeon'; choose from lan, loopback"),
        ('faults = ["flood"]', "unknown fault 'flood'; choose from churn, partition"),
        ('faults = "churn"', "faults = 'churn': expected a list of names"),
        ('workload = "carnival"', "unknown workload 'carnival'; choose from retail"),
        ("overlap = 2", "overlap = 2 of workload retail: expected a fraction from 0 to 1"),
        ("colour = 3", "colour: unknown setting; choose from"),
        ('scenario = "moon"', "unknown scenario 'moon'; choose from retail"),
        ("devices = ", "shop.toml: "),
    ],
)
def test_invalid_scenario_file_is_reported(
    tmp_path: Path, text: str, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "shop.toml"
    path.write_text(text)
    assert cli.main(["cluster", "--scenario", str(path)]) == 2
    error = capsys.readouterr().err
    assert error.startswith(f"edgecache-sim: {path}: ")
    assert reason in error


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--scenario", "moon"], f"unknown scenario 'moon'; choose from {', '.join(SCENARIOS)}, or FILE.toml"),
        (["--scenario", "nowhere.toml"], "nowhere.toml: No such file"),
        (["--scenario", "retail", "--devices", "-1"], "devices = -1: expected 1 to"),
        (["--scenario", "retail", "--hours", "1e-9"], "retail has no request within 1e-09 h"),
        (["--scenario", "retail", "--seed", "-1"], "seed = -1: expected 0 to"),
        (["--scenario", "retail", "--json", "nowhere/run.json"], "there is no directory nowhere"),
        (["--scenario", "retail", "--json", "/"], "/: cannot be written: Is a directory"),
        (["--scenario", "retail", "--plot", "run.xyz"], "run.xyz: a plot file must end in one of .png, .pdf, .svg"),
    ],
)
def test_wrong_usage_is_explained(arguments: list[str], reason: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["cluster", *arguments]) == 2
    assert reason in capsys.readouterr().err


def test_an_empty_log_and_a_malformed_one_are_explained(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log, scenario = tmp_path / "log.csv", tmp_path / "mine.toml"
    scenario.write_text(f'workload = "{log}"\ndevices = 2')
    for text, reason in (
        ("", "the file contains no requests"),
        (f"1,a,{'a' * 64}\nnoon,a,{'a' * 64}\n", "line 2: time 'noon' is not a number"),
    ):
        log.write_text(text)
        assert cli.main(["cluster", "--scenario", str(scenario), "--quiet"]) == 2
        assert reason in capsys.readouterr().err


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_full_disk_on_stdout_is_reported_in_one_line():
    code = "import sys; from edgecache.simulations.cli import main; sys.exit(main())"
    command = [sys.executable, "-c", code, "cluster", "--scenario", "retail", *SHORT]
    buffered = {**os.environ, "PYTHONUNBUFFERED": ""}
    with open("/dev/full", "wb") as full:
        result = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, env=buffered, check=False)
    assert (result.returncode, result.stderr) == (1, "edgecache-sim: [Errno 28] No space left on device\n")

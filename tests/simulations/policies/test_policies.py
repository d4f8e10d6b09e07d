"""Trace replay and the `edgecache-sim policies` command."""

from __future__ import annotations

import gzip
import importlib.util
import json
import os
import random
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from edgecache.common.extras import install_command
from edgecache.simulations import cli
from edgecache.simulations.policies import policies, policies_report, traces
from edgecache.simulations.policies.traces import Trace

NAMES = ["fifo", "lru", "lfu", "lru-2", "2q", "arc", "lirs", "sieve", "s3-fifo", "w-tinylfu", "belady"]


def write_trace(directory: Path, requests: int) -> Path:
    """Write a trace with a few popular keys."""
    rng = random.Random(1)
    keys = [min(int(rng.paretovariate(0.5)), 300) for _ in range(requests)]
    path = directory / "street.u64.gz"
    path.write_bytes(gzip.compress(b"".join(key.to_bytes(8, "little") for key in keys)))
    return path


@pytest.fixture
def trace_path(tmp_path: Path) -> Path:
    return write_trace(tmp_path, 2000)


def trace(keys: str, **sizes: int) -> Trace:
    numbers = {key: number for number, key in enumerate(dict.fromkeys(keys))}
    return Trace("letters", [numbers[key] for key in keys], [sizes.get(key, 1) for key in numbers])


def test_every_miss_is_admitted() -> None:
    assert policies.replay(trace("abcabc"), "lru", 3)[0] == 3
    assert policies.replay(trace("abcabc"), "lru", 2)[0] == 0
    assert policies.replay(trace("abcabc"), "belady", 2)[0] == 2


def test_large_entry_evicts_several_small_ones() -> None:
    assert policies.replay(trace("abcabL" + "abc", L=3), "lru", 3)[0] == 2


@pytest.mark.parametrize("policy", policies.POLICY_FACTORIES)
def test_an_entry_larger_than_the_store_evicts_nothing(policy: str) -> None:
    assert policies.replay(trace("aLaLLaL", L=3), policy, 2)[0] == 2


def test_results_have_the_documented_form(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    trace_path, out = write_trace(tmp_path, 400), tmp_path / "results.json"
    assert cli.main(["policies", "--trace", str(trace_path), "--size", "1%,10%", "--json", str(out)]) == 0
    results = json.loads(out.read_text())["results"]
    assert [result["policy"] for result in results] == [*policies.POLICY_FACTORIES] * 2
    assert set(NAMES) <= {*policies.POLICY_FACTORIES}
    first = results[0]
    assert first["trace"] == "street"
    assert (first["size_fraction"], first["size"]) == (0.01, round(0.01 * first["unique"]))
    assert first["requests"] == 400
    assert 0 < first["hit_ratio"] < 1
    assert first["ns_per_request"] > 0
    belady = {result["size"]: result["hit_ratio"] for result in results if result["policy"] == "belady"}
    assert all(result["hit_ratio"] <= belady[result["size"]] for result in results)
    output = capsys.readouterr()
    assert f"[{len(results)}/{len(results)}] street at 10.000%, belady" in output.err
    assert output.out.splitlines()[1].startswith("street 1 %")
    assert "relative to Belady" in output.out


def test_the_results_are_the_same_in_several_processes(
    trace_path: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    tables = []
    for jobs in ("1", "2"):
        for sizes in (["--size", "1%,10%"], ["--lru-at", "50%"]):
            command = [
                "policies",
                "--trace",
                str(trace_path),
                "--policy",
                "lru",
                "lru-2",
                *sizes,
                "--jobs",
                jobs,
                "--quiet",
            ]
            assert cli.main(command) == 0
            tables.append(capsys.readouterr().out)
    assert tables[:2] == tables[2:]


@pytest.mark.parametrize("jobs", ["1", "2"])
def test_ctrl_c_exits_immediately_with_short_message(tmp_path: Path, jobs: str) -> None:
    path = tmp_path / "long.u64.gz"
    path.write_bytes(gzip.compress(random.Random(1).randbytes(8 * 50_000), 1))
    script = "import sys; from edgecache.simulations.cli import main; sys.exit(main())"
    arguments = ["policies", "--trace", str(path), "--policy", "fifo", "predictive-lru-k", "--size", "10%,20%,30%"]
    with subprocess.Popen(
        [sys.executable, "-c", script, *arguments, "--jobs", jobs], stderr=subprocess.PIPE, start_new_session=True
    ) as process:
        try:
            assert process.stderr is not None
            assert process.stderr.readline().endswith(b"fifo\n")
            os.killpg(process.pid, signal.SIGINT)  # A terminal signals the whole process group.
            _, errors = process.communicate(timeout=30)  # The workers also hold the pipe open.
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 130
    assert errors.splitlines()[-1] == b"edgecache-sim: interrupted"
    assert b"Traceback" not in errors


def test_each_policy_has_distinct_color() -> None:
    assert policies_report.COLORS.keys() == policies.POLICY_FACTORIES.keys()
    assert len(set(policies_report.COLORS.values())) == len(policies.POLICY_FACTORIES)


def test_quiet_prints_only_the_table(trace_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["policies", "--trace", str(trace_path), "--policy", "lru", "fifo", "--size", "5%", "--quiet"]) == 0
    output = capsys.readouterr()
    assert output.err == ""
    assert output.out.split()[:2] == ["lru", "fifo"]


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--policy", "clairvoyance"], "unknown policy 'clairvoyance'; choose from fifo, lru, lfu, lru-2"),
        (["--size", "5"], "'5' is not a percentage above 0% and up to 100%, such as 5%"),
        (["--size", "0%"], "'0%' is not a percentage"),
        (["--size", "1%,nan%"], "'nan%' is not a percentage"),
        (["--size", "101%"], "'101%' is not a percentage"),
        (["--json", "nowhere/results.json"], "nowhere/results.json: there is no directory nowhere"),
    ],
)
def test_wrong_usage_is_explained(
    trace_path: Path, arguments: list[str], reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        status: object = cli.main(["policies", "--trace", str(trace_path), *arguments])
    except SystemExit as exit_:
        status = exit_.code
    assert status == 2
    assert reason in capsys.readouterr().err


def test_a_malformed_trace_is_explained(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "street.csv"
    path.write_text("0,a\nb\n")
    assert cli.main(["policies", "--trace", str(path)]) == 2
    assert capsys.readouterr().err == f"edgecache-sim: {path}, line 2: 'b' is not time,key[,size]\n"


def test_plot_is_saved_or_missing_matplotlib_is_reported(
    trace_path: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    plot = tmp_path / "street.png"
    status = cli.main(["policies", "--trace", str(trace_path), "--policy", "lru", "belady", "--plot", str(plot)])
    if importlib.util.find_spec("matplotlib") is None:
        assert status == 2
        assert f"--plot needs matplotlib: {install_command('simulations')}" in capsys.readouterr().err
    else:
        assert status == 0
        assert plot.read_bytes().startswith(b"\x89PNG")


def test_lru_size_finds_the_smallest_size(trace_path: Path) -> None:
    read = traces.read(trace_path)
    size = policies.find_lru_size(read, 0.5)
    assert size is not None
    assert policies.replay(read, "lru", size)[0] >= 1000 > policies.replay(read, "lru", size - 1)[0]
    assert policies.find_lru_size(read, 0.99) is None
    assert policies.find_lru_size(trace("ab", a=5, b=7), 0.0) == 1


def test_policies_are_compared_at_the_size_for_an_lru_hit_ratio(
    trace_path: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "results.json"
    command = [
        "policies",
        "--trace",
        str(trace_path),
        "--policy",
        "lru",
        "belady",
        "--lru-at",
        "50%",
        "--json",
        str(out),
    ]
    assert cli.main(command) == 0
    lru, belady = json.loads(out.read_text())["results"]
    assert 0.5 <= lru["hit_ratio"] < 0.51 < belady["hit_ratio"]
    assert lru["size"] == belady["size"] == policies.find_lru_size(traces.read(trace_path), 0.5)
    assert "skipped" not in capsys.readouterr().err
    assert cli.main(["policies", "--trace", str(trace_path), "--lru-at", "99%"]) == 2
    errors = capsys.readouterr().err
    assert "street skipped" in errors
    assert "--lru-at 99" in errors

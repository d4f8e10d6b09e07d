"""End-to-end tests for `edgecache-encoder tune` and `bench`."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from edgecache.encoder.describe import describe_encoder
from edgecache.encoder.description import Description
from edgecache.encoder.load import load
from edgecache.encoder.models.vit import VitShape
from edgecache.encoder.runtimes import Runtime
from edgecache.encoder.shortcuts import profile
from edgecache.encoder.shortcuts.build import BuildResult
from edgecache.encoder.shortcuts.options import Options
from edgecache.encoder.shortcuts.shortcuts import Shortcuts, SlimOptions
from edgecache.encoder.workbench import candidates, cli, trials, workload
from edgecache.encoder.worker.worker import EncoderWorker

from tests.spies import isolate, watch

from ... import forks
from ..conftest import PHOTOS
from ..small_vit import DIM, save_small_vit

pytestmark = pytest.mark.soak


@pytest.fixture(autouse=True)
def _few_candidates(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fewer configurations, so that a test takes seconds."""
    monkeypatch.setattr(trials, "TIMED_IMAGES", 2)
    monkeypatch.setattr(candidates, "list_runtime_options", lambda _installed: [Options(), Options(Runtime.ONNX)])
    few = [Options(shortcuts=Shortcuts(merge=2)), Options(shortcuts=Shortcuts(depth=1, is_bridged=True))]
    monkeypatch.setattr(candidates, "list_single_shortcuts", lambda _shape, _needed: few)
    monkeypatch.setattr(candidates, "list_combinations", lambda _shape: [])


@pytest.fixture
def spec(tmp_path: Path) -> str:
    """A model that is quick to fit and export."""
    return save_small_vit(tmp_path, depth=2)


@pytest.fixture
def inputs(spec: str) -> list[str]:
    return ["--encoder", spec, "--images", str(PHOTOS)]


async def test_tune_writes_loadable_profile(
    inputs: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "fast.toml"
    arguments = [*inputs, "--out", str(out), "--min-cosine", "0.98", "--runtime", "onnx"]
    assert cli.main(["tune", *arguments, "--json", str(tmp_path / "rows.json")]) == 0
    captured = capsys.readouterr()
    assert f"edgecache-node --encoder {out}" in captured.out
    tuned = profile.read(out)
    assert tuned.options.runtime is Runtime.ONNX
    assert tuned.measured["cosine_mean"] >= 0.98
    assert (tmp_path / "rows.json").exists()
    worker = EncoderWorker(str(out), threads=1)
    try:
        assert (await worker.encode((PHOTOS / "chelsea.png").read_bytes())).shape == (64, DIM)
    finally:
        await worker.close()


def test_unreachable_target_is_an_error(inputs: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = str(tmp_path / "fast.toml")
    common = ["tune", *inputs, "--runtime", "onnx", "--out"]
    for arguments, message in (
        ([out, "--max-ms", "0.0001"], "ms, above --max-ms 0.0001"),
        ([out, "--min-cosine", "1.5"], "--min-cosine 1.5: expected above 0, at most 1"),
        ([str(tmp_path / "fast.json")], "name that ends in .toml"),
    ):
        assert cli.main([*common, *arguments]) == 1
        assert message in capsys.readouterr().err.splitlines()[-1]
    assert not Path(out).exists()
    assert cli.main(["tune", "--out", out]) == 1
    assert "--images" in capsys.readouterr().err


def test_a_bench_prints_every_column_of_every_row(
    inputs: list[str], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "executable", forks.TORCH.python)  # The memory column then describes a launcher.
    assert cli.main(["bench", *inputs]) == 0
    rows, times = capsys.readouterr().out.split("\n\n")
    assert "pass --encode-ms" in times
    table = rows.splitlines()
    assert len(table) == 2 + 4
    assert all(cell.strip() for line in table for cell in line.strip("|").split("|"))
    assert "not measured" not in table[2]


def test_ctrl_c_keeps_the_rows_that_were_measured(
    inputs: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    original_build = workload.Workload.build

    def interrupted(self: workload.Workload, options: Options, cosine_min: float) -> BuildResult:
        if not options.is_full_model:
            raise KeyboardInterrupt
        return original_build(self, options, cosine_min)

    monkeypatch.setattr(workload.Workload, "build", interrupted)
    out, rows = tmp_path / "fast.toml", tmp_path / "rows.json"
    assert cli.main(["tune", *inputs, "--out", str(out), "--json", str(rows)]) == cli.INTERRUPTED
    assert profile.read(out).options.is_full_model
    assert len(json.loads(rows.read_text())["results"]) == 2
    monkeypatch.setattr(sys, "executable", forks.TORCH.python)
    assert cli.main(["bench", "--no-memory", *inputs]) == cli.INTERRUPTED
    assert "onnx float32" in capsys.readouterr().out


def test_time_limit_writes_fastest_so_far(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "fast.toml"
    assert cli.main(["tune", "--images", str(PHOTOS), "--out", str(out), "--minutes", "0.0001"]) == 0
    assert profile.read(out).options == Options()  # The baseline is always measured.
    assert "1.00 × plain" in capsys.readouterr().out


def test_promising_shortcuts_come_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    configs = candidates.list_shortcuts(VitShape(), [0, 1, 2, 3])
    assert configs[0].shortcuts.merge == candidates.list_merge_counts(VitShape())[0]
    assert configs[0].shortcuts.is_bridged
    assert (
        configs[-1].shortcuts.attention
        or configs[-1].slim.kernels
        or configs[-1].slim.rank != 1
        or configs[-1].slim.heads != 1
    )
    assert sorted(map(str, configs)) == sorted(
        str(options)
        for options in [
            *candidates.list_single_shortcuts(VitShape(), [0, 1, 2, 3]),
            *candidates.list_combinations(VitShape()),
        ]
    )


def test_tune_skips_the_shortcuts_that_ruin_a_model(
    inputs: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = "linear:elu", "performer:128", "linformer:4", "grouped:1", "int8"
    offered = [Options(shortcuts=Shortcuts(attention=name)) for name in names]
    offered += [Options(slim=SlimOptions(heads=0.5)), Options(slim=SlimOptions(rank=0.5))]
    monkeypatch.setattr(candidates, "list_single_shortcuts", lambda _shape, _needed: offered)
    tried = watch(monkeypatch, candidates, "with_runtime")
    assert cli.main(["tune", *inputs, "--out", str(tmp_path / "fast.toml")]) == 0
    assert [call.args[0] for call in tried.call_args_list] == [Options(shortcuts=Shortcuts(attention="int8"))]


def test_the_bundled_model_has_candidates_of_every_kind(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    configs = candidates.list_single_shortcuts(VitShape(), [0, 1, 2, 3])
    assert any(options.exits for options in configs)
    assert any(options.small_side for options in configs)
    assert {bool(o.shortcuts.merge) + 2 * bool(o.shortcuts.prune) + 4 * bool(o.shortcuts.skip) for o in configs} >= {
        1,
        2,
        4,
    }


@pytest.mark.parametrize(("token_cosine", "merge"), [("-1", 2), ("0.9999", 0)])
def test_worst_token_rejects_a_shortcut_that_the_mean_accepts(
    token_cosine: str, merge: int, spec: str, inputs: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def each_faster_than_the_last(towers: dict[str, object], *_: object, **__: object) -> dict[str, float]:
        timed.append(towers["this"])
        return {name: 10.0 - timed.index(tower) for name, tower in towers.items()}

    timed: list[object] = []
    isolate(monkeypatch, trials, "measure").time_towers = each_faster_than_the_last
    out = tmp_path / "fast.toml"
    limits = ["--min-cosine", "0.98", "--min-token-cosine", token_cosine]
    assert cli.main(["tune", *inputs, "--out", str(out), *limits]) == 0
    assert profile.read(out).options == Options(Runtime.ONNX, shortcuts=Shortcuts(merge=merge))
    baseline = load(spec)
    assert (describe_encoder(str(out)) == Description(baseline.identity, baseline.shape)) == (merge == 0)

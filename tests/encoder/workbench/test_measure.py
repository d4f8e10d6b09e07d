"""Tests for measurements and reports, using towers with known latency and error."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from edgecache.encoder.models.vit import VitShape
from edgecache.encoder.runtimes import Array
from edgecache.encoder.workbench import candidates, measure, plot
from edgecache.encoder.workbench.measure import Measurement

pytestmark = pytest.mark.soak


class FakeClock:
    """Advances only while a tower runs."""

    now = 0.0

    def __call__(self) -> float:
        return self.now


class SlowTower:
    """Takes a fixed time per image, and twice as long in the first round."""

    def __init__(self, clock: FakeClock, seconds: float, order: list[str], name: str) -> None:
        self.clock, self.seconds, self.order, self.name = clock, seconds, order, name

    def __call__(self, pixels: Array) -> Array:
        self.order.append(self.name)
        is_cold = self.order.count(self.name) <= 1 + 8 // len(pixels)  # The warm-up and one round of 8 images.
        self.clock.now += self.seconds * len(pixels) * (1 + is_cold)
        return pixels


@pytest.mark.parametrize("batch", [1, 4])
def test_timing_interleaves_towers_and_uses_fastest_round(batch: int) -> None:
    clock = FakeClock()
    order: list[str] = []
    towers = {name: SlowTower(clock, seconds, order, name) for name, seconds in (("fast", 0.001), ("slow", 0.003))}
    times = measure.time_towers(towers, np.zeros((8, 1), np.float32), batch=batch, rounds=2, clock=clock)
    assert times == {"fast": pytest.approx(1), "slow": pytest.approx(3)}
    assert order == ["fast", "slow"] * (1 + 2 * 8 // batch)


def test_partial_last_batch_is_included() -> None:
    pixels = np.arange(7, dtype=np.float32)[:, None]
    assert np.array_equal(measure.compute_features(lambda batch: batch * 2, pixels, batch=3), pixels * 2)


def test_fidelity_is_relative_to_baseline() -> None:
    rng = np.random.default_rng(0)
    baseline = rng.normal(size=(10, 4, 8)).astype(np.float32)
    exact = measure.add_fidelity(Measurement("", 1.0), baseline, baseline, None, None)
    assert exact.cosine_min == pytest.approx(1)
    assert exact.top1 is None
    wrong = baseline.copy()
    wrong[3] *= -1
    labels = (baseline.mean(axis=(1, 2)) > 0).astype(np.int64)
    row = measure.add_fidelity(
        Measurement("", 1.0), wrong, baseline, labels, lambda pooled: (pooled.mean(dim=1) > 0).long()
    )
    assert row.cosine_mean == pytest.approx(0.8)
    assert row.cosine_min == pytest.approx(-1)
    assert row.top1 == pytest.approx(0.9)


def test_speedups_are_relative_to_baseline_and_fastest_runtime() -> None:
    rows = measure.add_speedups(
        [Measurement("plain", 8.0), Measurement("runtime", 4.0), Measurement("merged", 2.0)], [True, True, False]
    )
    assert [row.speedup for row in rows] == [1, 2, 4]
    assert [row.over_strongest for row in rows] == [0.5, 1, 2]


def test_energy_is_measured_if_there_is_a_meter(tmp_path: Path) -> None:
    meter = tmp_path / "intel-rapl:0" / "energy_uj"
    meter.parent.mkdir()
    meter.write_text("1000")
    assert measure.find_energy_meters(tmp_path) == [meter]

    def tower(pixels: Array) -> Array:
        meter.write_text(str(int(meter.read_text()) + 5000))
        return pixels

    assert measure.measure_energy(tower, np.zeros((4, 1), np.float32), [meter]) == pytest.approx(5)
    assert measure.measure_energy(tower, np.zeros((4, 1), np.float32), []) is None


def test_a_table_has_no_blank_cells_and_a_plot_is_drawn(tmp_path: Path) -> None:
    rows = [
        Measurement("torch float32", 10.0, cosine_mean=1.0),
        Measurement("openvino float32, merge 4", 5.0, cosine_mean=0.99, top1=0.5),
        Measurement("onnx int8", 7.0, cosine_mean=0.98),
    ]
    cells = [cell.strip() for line in measure.format_table(rows).splitlines() for cell in line.strip("|").split("|")]
    assert all(cells)
    assert plot.find_pareto_front(rows, [row.cosine_mean for row in rows]) == [1, 0]
    for points in (None, [0.0, -40.0, 0.5]):
        plot.draw(rows, "title", tmp_path / "p.png", points)
        assert (tmp_path / "p.png").read_bytes().startswith(b"\x89PNG")
        (tmp_path / "p.png").unlink()
    written = json.loads(measure.format_json(rows, {"encoder": "e"}))
    assert written["results"][1]["top1"] == 0.5


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("onnx int8", plot.RUNTIME_ONLY),
        ("onnx int8, merge 4, bridged", "fewer tokens"),
        ("onnx int8, cascade 112, bridged, at 0.9", "adaptive resolution"),
        ("onnx int8, merge 4, exits 2,3, bridged, at 95% of the classes", plot.COMBINED),
        ("onnx int8, bridged", plot.OTHER),
    ],
)
def test_plot_categorizes_every_shortcut(name: str, kind: str) -> None:
    assert plot.categorize(name) == kind


@pytest.mark.parametrize("shape", [VitShape(), VitShape(image_side=224, patch_side=16, stem=(), depth=12)])
def test_every_candidate_is_valid_for_its_model(shape: VitShape) -> None:
    needed = list(range(shape.depth))
    all_options = [*candidates.list_single_shortcuts(shape, needed), *candidates.list_combinations(shape)]
    assert len(set(map(str, all_options))) == len(all_options)
    for options in all_options:
        options.shortcuts.check(shape.image_side, shape.patch_side, shape.depth)
        for side in (options.small_side,) if options.small_side else ():
            replace(options.shortcuts, side=side).check(shape.image_side, shape.patch_side, shape.depth)


@pytest.mark.parametrize(
    ("depth", "exits"),
    [(1, []), (2, [(1,)]), (4, [(2,), (1, 2, 3), (2, 3)]), (12, [(6,), (3, 6, 9), (6, 8, 9, 11)])],
)
def test_exit_candidates_are_halfway_quarterly_or_late(depth: int, exits: list[tuple[int, ...]]) -> None:
    assert candidates.list_exit_placements(depth) == exits

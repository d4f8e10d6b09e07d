"""Device profiles and the sources of their figures."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from edgecache.encoder.presets import PRESETS
from edgecache.simulations.machines.devices import DEVICES, MODELS, apply_measurements
from edgecache.simulations.machines.lanes import slowdown

ARM_ESTIMATES = Path(__file__).parents[3] / "benchmarks/encoders/arm/baseline.json"
BOARDS = {
    "rpi4": "Raspberry Pi 4",
    "rpi5": "Raspberry Pi 5, RK3588 big core",
    "phone": "Raspberry Pi 5, RK3588 big core",
    "jetson-orin-nano": "Jetson Orin Nano",
}


@pytest.mark.parametrize("preset", PRESETS)
@pytest.mark.parametrize("profile", BOARDS)
def test_no_board_beats_its_lower_bound(profile: str, preset: str) -> None:
    bound_ms = json.loads(ARM_ESTIMATES.read_text())["estimated_ms"][BOARDS[profile]][preset]
    device = DEVICES[profile]
    assert 1000 * device.encode_s[preset] * slowdown(device.lanes(preset)) >= bound_ms


def test_every_preset_is_modeled_with_its_real_shape() -> None:
    assert {name: preset.shape for name, preset in PRESETS.items()}.items() <= MODELS.items()


def test_every_figure_has_a_source() -> None:
    for device in DEVICES.values():
        for model in MODELS:
            assert all(figure["value"] > 0 and figure["note"] for figure in device.describe(model).values())


def test_only_overridden_figures_count_as_measured() -> None:
    phone = apply_measurements(DEVICES["phone"], "vit-s16", {"encode_ms": 9.0})
    kinds = [phone.describe(model)["encode_ms"]["kind"] for model in ("vit-s16", "vit-b16", "siglip-base")]
    assert kinds == ["measured", "published", "estimated"]
    assert phone.describe("vit-s16")["answer_ms"]["kind"] == "estimated"

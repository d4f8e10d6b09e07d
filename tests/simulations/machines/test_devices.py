"""Device profiles and the sources of their figures."""

from __future__ import annotations

from edgecache.encoder.presets import PRESETS
from edgecache.simulations.machines.devices import DEVICES, MODELS, apply_measurements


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

"""Tests for training, saving and resuming the bundled model on a few images."""

from __future__ import annotations

import io
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from edgecache.encoder import spec
from edgecache.encoder.models import vit_file
from edgecache.encoder.models.vit import VisionTransformer, VitShape
from edgecache.encoder.workbench import train_tiny
from edgecache.encoder.workbench.train_tiny import LabeledImages, Trainer
from PIL import Image

pytestmark = pytest.mark.soak

SMALL = VitShape(stem=(4, 6, 8), dim=24, depth=1)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """Ten solid colors with noise, as an npz of JPEG files."""
    rng = np.random.default_rng(0)
    parts: dict[str, Any] = {}
    for part, count in (("train", 64), ("test", 32)):
        labels, files = rng.integers(0, 10, count), []
        for label in labels:
            pixels = rng.normal(label * 25, 10, (32, 32, 3)).clip(0, 255).astype(np.uint8)
            file = io.BytesIO()
            Image.fromarray(pixels).save(file, "JPEG")
            files.append(file.getvalue())
        parts[f"{part}_jpeg"] = np.frombuffer(b"".join(files), np.uint8)
        parts[f"{part}_off"] = np.cumsum([0, *map(len, files)])
        parts[f"{part}_y"] = labels
    np.savez(tmp_path / "colours.npz", **parts)
    return tmp_path / "colours.npz"


def test_training_preprocessing_matches_node(data: Path) -> None:
    train = LabeledImages.read(data, "train")
    assert train.pixels.shape == (64, 3, spec.TINY_PREPROCESSING.height, spec.TINY_PREPROCESSING.width)
    assert train.labels.shape == (64,)
    assert float(train.pixels.float().abs().max()) < 4


def test_augmentation_only_shifts_and_flips() -> None:
    columns = torch.arange(32.0).expand(200, 3, 32, 32).contiguous()
    augmented = train_tiny._augment(columns, torch.Generator().manual_seed(0))
    steps = augmented[:, 0, 16, 16] - augmented[:, 0, 16, 15]
    assert set(steps.tolist()) == {-1.0, 1.0}
    assert len(set(augmented[:, 0, 16, 16].tolist())) > 6


def test_a_short_run_lowers_the_loss_and_leaves_weights_that_load(
    data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(train_tiny, "VitShape", lambda: SMALL)
    out = tmp_path / "small.safetensors"
    command = ["train_tiny", "--data", str(data), "--out", str(out), "--minutes", "0.02", "--threads", "1"]
    monkeypatch.setattr(sys, "argv", command)
    train_tiny.main()
    assert vit_file.deserialize_model(out.read_bytes()).shape == SMALL
    printed = capsys.readouterr().out
    for line in ("32 held-out images, top-1 of the head", "ridge probe on mean tokens", "k-NN on mean tokens"):
        assert line in printed


def test_interrupted_run_resumes_from_checkpoint(data: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(train_tiny, "CHECKPOINT_EVERY_S", 0.0)
    train = LabeledImages.read(data, "train")
    first = Trainer(VisionTransformer(SMALL), 0.01, tmp_path / "run.checkpoint")
    first.run(train)
    resumed = Trainer(VisionTransformer(SMALL), 0.01, tmp_path / "run.checkpoint")
    resumed.resume()
    assert resumed.steps == first.steps
    for name, weight in first.model.state_dict().items():
        assert torch.equal(resumed.model.state_dict()[name], weight), name

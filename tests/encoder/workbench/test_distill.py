"""Tests for distillation, gradual pruning and quantization-aware training."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from edgecache.encoder.load import load
from edgecache.encoder.models import vit_file
from edgecache.encoder.models.torch_encoder import TorchEncoder
from edgecache.encoder.models.vit import Block, VisionTransformer, VitShape
from edgecache.encoder.runtimes import Array
from edgecache.encoder.shortcuts.weight_compression import measure_sparsity
from edgecache.encoder.workbench import cli
from edgecache.encoder.workbench.distill import (
    Distiller,
    Recipe,
    compute_outputs,
    compute_soft_target_loss,
    create_student,
    enable_fake_quantization,
    schedule_sparsity,
)
from edgecache.protocol.errors import InvalidValue
from PIL import Image

pytestmark = [pytest.mark.soak, pytest.mark.usefixtures("one_thread")]

TEACHER = VitShape(stem=(), patch_side=8, dim=24, depth=4, heads=3, classes=5, class_tokens=1)


def teacher() -> VisionTransformer:
    torch.manual_seed(0)
    model = VisionTransformer(TEACHER).eval()
    with torch.no_grad():
        for weight in model.parameters():
            weight.add_(0.1 * torch.randn_like(weight))
    return model


def train_student(recipe: Recipe, student: VisionTransformer, steps: int = 24) -> tuple[VisionTransformer, list[float]]:
    distiller = Distiller(teacher(), student, recipe)
    pixels = torch.randn(64, 3, 32, 32, generator=torch.Generator().manual_seed(0))
    losses = [
        sum(distiller.step(pixels[torch.arange(step * 8, step * 8 + 8) % 64], step / steps).values())
        for step in range(steps)
    ]
    return distiller.finish(), losses


def test_a_student_equal_to_its_teacher_has_no_loss() -> None:
    model, pixels = teacher(), torch.randn(2, 3, 32, 32)
    distiller = Distiller(model, create_student(model, 4), Recipe())
    with torch.no_grad():
        losses = distiller.compute_losses(compute_outputs(distiller.student, pixels), compute_outputs(model, pixels))
        assert torch.allclose(compute_outputs(model, pixels).tokens, model(pixels), atol=1e-6)
    assert sorted(losses) == ["attention", "features", "logits"]
    assert all(abs(float(loss)) < 1e-5 for loss in losses.values())


@pytest.mark.parametrize("size", [{"depth": 2}, {"depth": 3, "dim": 16, "heads": 2}])
def test_training_improves_student(size: dict[str, int]) -> None:
    _, losses = train_student(Recipe(learning_rate=2e-3), create_student(teacher(), **size))
    assert np.mean(losses[-8:]) < 0.8 * np.mean(losses[:8])


def test_same_width_student_inherits_evenly_spaced_blocks() -> None:
    model = teacher()
    student = create_student(model, 2)
    for block, index in zip(student.blocks, (0, 2), strict=True):
        student_weights, teacher_weights = block.state_dict(), model.blocks[index].state_dict()
        assert all(torch.equal(weight, teacher_weights[name]) for name, weight in student_weights.items())
    assert torch.equal(student.position, model.position)


def test_pruned_weights_stay_zero() -> None:
    student, losses = train_student(Recipe(sparsity=0.5, learning_rate=2e-3), create_student(teacher(), 2))
    assert measure_sparsity(student) == pytest.approx(0.5, abs=0.02)
    assert losses[-1] < max(losses)


@pytest.mark.parametrize(("progress", "share"), [(0.0, 0.0), (0.1, 0.0), (0.35, 0.7), (0.6, 0.8), (1.0, 0.8)])
def test_pruning_is_fast_at_first_and_done_before_the_end(progress: float, share: float) -> None:
    assert schedule_sparsity(progress, 0.8) == pytest.approx(share)


def test_student_learns_with_fake_quantization_in_last_third() -> None:
    student = create_student(teacher(), 2)
    pixels = torch.randn(2, 3, 32, 32)
    with torch.no_grad():
        before = student(pixels)
        enable_fake_quantization(student)
        rounded = student(pixels)
    first = student.blocks[0]
    assert isinstance(first, Block)
    weight = first.attention.out.weight
    levels = weight / (weight.abs().amax(dim=1, keepdim=True) / 127)
    assert torch.allclose(levels, levels.round(), atol=1e-3)
    assert 1e-5 < float((rounded - before).abs().max()) < 0.5
    trained, losses = train_student(
        Recipe(is_quantization_aware=True, learning_rate=2e-3), create_student(teacher(), 2)
    )
    assert np.mean(losses[-5:]) < np.mean(losses[:5])
    assert "parametrizations" not in " ".join(trained.state_dict())


def test_temperature_preserves_gradient_scale() -> None:
    logits, target = torch.tensor([[1.0, 0.0]], requires_grad=True), torch.tensor([[0.0, 1.0]])
    sizes = []
    for temperature in (4.0, 8.0):
        (gradient,) = torch.autograd.grad(compute_soft_target_loss(logits, target, temperature), logits)
        sizes.append(float(gradient.abs().sum()))
    assert sizes[0] == pytest.approx(sizes[1], rel=0.05)
    assert float(compute_soft_target_loss(target, target, 3.0)) == pytest.approx(0.0, abs=1e-6)


@pytest.mark.parametrize(
    "overrides", [{"temperature": 0.0}, {"sparsity": 1.0}, {"features": -1.0}, {"batch": 0}, {"learning_rate": 0.0}]
)
def test_invalid_recipe_is_rejected(overrides: dict[str, float]) -> None:
    with pytest.raises(InvalidValue, match="expected"):
        Recipe(**overrides)  # type: ignore[arg-type]


@pytest.mark.parametrize("size", [{"depth": 0}, {"depth": 5}, {"depth": 2, "dim": 16, "heads": 3}])
def test_invalid_student_size_is_rejected(size: dict[str, int]) -> None:
    with pytest.raises(InvalidValue, match="a student of"):
        create_student(teacher(), **size)


def test_logit_only_loss_requires_head() -> None:
    model = VisionTransformer(replace(TEACHER, classes=0)).eval()
    distiller = Distiller(model, create_student(model, 2), Recipe(features=0, attention=0))
    with pytest.raises(InvalidValue, match="the teacher has no head"):
        distiller.step(torch.zeros(1, 3, 32, 32), 0.0)


def test_the_command_makes_an_encoder_that_a_node_can_load(
    tmp_path: Path, sample_images: Array, capsys: pytest.CaptureFixture[str]
) -> None:
    for index, image in enumerate(sample_images[:12]):
        levels = ((image.transpose(1, 2, 0) + 2) * 64).clip(0, 255).astype(np.uint8)
        Image.fromarray(levels).save(tmp_path / f"{index}.png")
    out = tmp_path / "student.safetensors"
    command = ["train", "--encoder", "edgecache/tiny", "--images", str(tmp_path), "--out", str(out)]
    rows = tmp_path / "rows.json"
    assert cli.main([*command, "--minutes", "0.01", "--batch", "4", "--json", str(rows)]) == 0
    assert "2 blocks of 192" in capsys.readouterr().out
    teacher, student = json.loads(rows.read_bytes())["results"]
    assert (teacher["name"], student["name"]) == ("teacher", "student")
    assert student["megabytes"] < teacher["megabytes"]
    assert 0 < student["cosine_mean"] < 1
    encoder = load(f"vit:{out}")
    assert isinstance(encoder, TorchEncoder)
    assert (str(encoder.identity), encoder.shape) == ("vit:student@local", (64, 192))
    (features,) = encoder.encode_batch([(tmp_path / "0.png").read_bytes()])
    assert np.isfinite(np.asarray(features)).all()
    assert cli.main([*command[:-1], str(tmp_path / "student.bin")]) == 1
    assert "ends in .safetensors" in capsys.readouterr().err


@pytest.mark.parametrize("depth", [-1, 10**9])
def test_oversized_model_header_is_rejected(depth: int, tmp_path: Path) -> None:
    model = VisionTransformer(VitShape(stem=(), dim=24, depth=1))
    model.shape = replace(model.shape, depth=depth)
    vit_file.save(model, tmp_path / "w.safetensors")
    with pytest.raises(InvalidValue, match=f"model has {depth} blocks; the limit is 512"):
        load(f"vit:{tmp_path / 'w.safetensors'}")


def test_file_without_preprocessing_is_rejected(tmp_path: Path) -> None:
    vit_file.save(VisionTransformer(VitShape(stem=(), dim=24, depth=1)), tmp_path / "w.safetensors")
    with pytest.raises(InvalidValue, match="no valid preprocessing metadata"):
        load(f"vit:{tmp_path / 'w.safetensors'}")
    with pytest.raises(InvalidValue, match=r"none\.safetensors cannot be read"):
        load(f"vit:{tmp_path / 'none.safetensors'}")

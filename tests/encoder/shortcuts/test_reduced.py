"""Tests for the output shape, defaults and export of `ReducedVit`."""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest
import torch
from edgecache.encoder.models.vit import VisionTransformer, VitShape
from edgecache.encoder.runtimes import Runtime, open_graph
from edgecache.encoder.shortcuts.export import export_onnx, verify_export
from edgecache.encoder.shortcuts.reduced import ReducedVit
from edgecache.encoder.shortcuts.shortcuts import Shortcuts
from edgecache.protocol.errors import InvalidValue

from tests.seeds import soaked

PLAIN = VitShape(stem=(), dim=24, depth=4, heads=3, class_tokens=1, registers=2, classes=0)
WITH_STEM = replace(PLAIN, class_tokens=0, registers=0, stem=(4, 6, 8))
SHAPES = [PLAIN, WITH_STEM]
SHORTCUTS = [
    Shortcuts(merge=5),
    Shortcuts(merge=32),
    Shortcuts(side=16),
    Shortcuts(side=24, merge=4),
    Shortcuts(prune=(1, 0.75, 0.5, 0.25)),
    Shortcuts(prune=(0.5,), prune_by="norm"),
    Shortcuts(skip=(1, 2)),
    Shortcuts(depth=2, skip=(0,)),
    Shortcuts(side=16, prune=(0.75, 0.5), skip=(1,)),
]


def make_model(shape: VitShape) -> VisionTransformer:
    torch.manual_seed(0)
    model = VisionTransformer(shape).eval()
    with torch.no_grad():
        for weight in model.parameters():
            weight.add_(0.05 * torch.randn_like(weight))
    return model


@pytest.mark.parametrize("shape", SHAPES)
def test_default_shortcuts_match_baseline(shape: VitShape) -> None:
    model, pixels = make_model(shape), torch.randn(2, 3, 32, 32)
    with torch.inference_mode():
        for no_op in (Shortcuts(), Shortcuts(side=32, depth=4), Shortcuts(prune=(1.0,))):
            assert torch.equal(ReducedVit(model, no_op)(pixels), model(pixels))


def make_reduced(shape: VitShape, shortcuts: Shortcuts) -> ReducedVit:
    if not shortcuts.skip:  # Blocks are slow to export, and further ones would repeat the same steps.
        shape = replace(shape, depth=max(2, len(shortcuts.prune)))
    reduced = ReducedVit(make_model(shape), shortcuts).eval()
    reduced.bridge = torch.nn.Linear(24, 24)
    return reduced


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("shortcuts", SHORTCUTS, ids=str)
def test_features_keep_their_shape(shape: VitShape, shortcuts: Shortcuts) -> None:
    reduced = make_reduced(shape, shortcuts)
    pixels = torch.randn(2, 3, 32, 32)
    with torch.inference_mode():
        both, one = reduced(pixels), reduced(pixels[1:])
    assert both.shape == (2, 64 + shape.extra_tokens, 24)
    assert torch.allclose(both[1:], one, atol=1e-5)  # An image's features do not depend on the rest of the batch.


# Together, these take both shapes and every kind of shortcut. `make soak` also exports the other combinations.
EXPORTED = [
    (PLAIN, Shortcuts(side=24, merge=4)),
    (PLAIN, Shortcuts(prune=(0.5,), prune_by="norm")),
    (WITH_STEM, Shortcuts(side=16, prune=(0.75, 0.5), skip=(1,))),
]


@pytest.mark.parametrize("case", EXPORTED + soaked(each for each in product(SHAPES, SHORTCUTS) if each not in EXPORTED))
def test_export_gives_the_same_features(case: tuple[VitShape, Shortcuts]) -> None:
    reduced = make_reduced(*case)
    pixels = torch.randn(2, 3, 32, 32)
    graph = open_graph(Runtime.ONNX, export_onnx(reduced, [pixels[:1]], ["features"]), 1)
    verify_export(reduced, graph, [pixels[1:].numpy()])


def test_equal_tokens_are_merged_without_loss() -> None:
    model = make_model(replace(PLAIN, registers=0))
    with torch.no_grad():
        model.position.zero_()
    pixels = torch.ones(1, 3, 32, 32)  # every patch is the same
    with torch.inference_mode():
        assert torch.allclose(ReducedVit(model, Shortcuts(merge=15))(pixels), model(pixels), atol=1e-5)


def test_pruned_tokens_keep_their_values() -> None:
    model, pixels = make_model(PLAIN), torch.randn(1, 3, 32, 32)
    with torch.inference_mode():
        after_one = ReducedVit(model, Shortcuts(depth=1))(pixels)
        pruned = ReducedVit(model, Shortcuts(prune=(0.5,)))(pixels)
    same = (pruned - after_one).abs().amax(dim=2)[0] < 1e-6
    assert int(same.sum()) == 32
    assert not same[:3].any()  # Class tokens and registers are never pruned.


@pytest.mark.parametrize(
    ("shortcuts", "message"),
    [
        (Shortcuts(side=30), "side 30: expected a multiple of 4, at most 32"),
        (Shortcuts(side=36), "side 36"),
        (Shortcuts(depth=5), "depth 5: the model has 4 blocks"),
        (Shortcuts(skip=(4,)), "blocks are 0 to 3"),
        (Shortcuts(merge=33), "merge 33: expected 0 to 32"),
        (Shortcuts(prune=(0.5, 0.75)), "expected descending fractions"),
        (Shortcuts(prune=(0.5,), prune_by="luck"), "expected attention or norm"),
        (Shortcuts(prune=(0.5,), merge=1), "choose one"),
    ],
)
def test_invalid_shortcuts_are_rejected(shortcuts: Shortcuts, message: str) -> None:
    with pytest.raises(InvalidValue, match=message):
        ReducedVit(make_model(PLAIN), shortcuts)

"""Tests for splitting and reassembling model outputs."""

from __future__ import annotations

import pytest
import torch
from edgecache.client.integrations.outputs import ImageFeatures, OutputLayout, assemble_output, split_output


def tokens(count: int, start: int = 0) -> torch.Tensor:
    return torch.arange(start, start + 4 * count, dtype=torch.bfloat16).view(count, 4)


DEEP = [tokens(3, 40), tokens(3, 60)]


@pytest.mark.parametrize(
    ("output", "form"),
    [
        (ImageFeatures(pooler_output=torch.stack([tokens(2), tokens(2, 8)])), "tensor 0 list"),
        (ImageFeatures(pooler_output=[tokens(2), tokens(1, 8)]), "list 0 list"),
        (ImageFeatures(pooler_output=(tokens(2), tokens(1, 8)), deepstack_features=DEEP), "tuple 2 tensor"),
        (
            ImageFeatures(pooler_output=(tokens(2), tokens(1, 8)), deepstack_features=[x.split([2, 1]) for x in DEEP]),
            "tuple 2 tuple",
        ),
    ],
)
def test_output_round_trips(output, form) -> None:
    pictures, found = split_output(output)
    assert (str(found), len(pictures)) == (form, 2)
    again = assemble_output(pictures, [1, 1], OutputLayout.parse(form))
    assert str(again) == str(output)
    # As accelerate copies it to another device.
    assert str(ImageFeatures(dict(again))) == str(output)


def test_crops_of_one_prompt_form_one_entry() -> None:
    crops = [tokens(1), tokens(1, 4), tokens(1, 8)]
    entries = assemble_output(crops, [2, 0, 1], OutputLayout("list")).pooler_output
    assert [entry.shape for entry in entries] == [(2, 4), (0, 4), (1, 4)]


@pytest.mark.parametrize("text", [None, "", "list", "list many list", "dict 0 list", "list 0 list 0"])
def test_malformed_layout_parses_as_none(text) -> None:
    assert OutputLayout.parse(text) is None

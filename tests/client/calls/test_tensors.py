"""Tests that model outputs are accepted in their native types and never silently lose data."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from edgecache.client.calls.tensors import convert_encoder_output, convert_features, convert_note
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.input_tensor import FloatType
from edgecache.protocol.notes import note_to_dict, pack_note

torch = pytest.importorskip("torch")

PLAIN = torch.linspace(-1, 1, 24).reshape(4, 6)


class OwnTensor(torch.Tensor):  # type: ignore[misc, name-defined]
    """As libraries make them: of another module than torch."""


@pytest.mark.parametrize(
    ("features", "kind"),
    [
        (PLAIN, FloatType.FLOAT32),
        (PLAIN[None], FloatType.FLOAT32),
        (PLAIN.half(), FloatType.FLOAT16),
        (PLAIN.bfloat16(), FloatType.BFLOAT16),
        (PLAIN.clone().requires_grad_(), FloatType.FLOAT32),
        (PLAIN.T.contiguous().T, FloatType.FLOAT32),
        (torch.nn.Parameter(PLAIN.bfloat16()), FloatType.BFLOAT16),
        (PLAIN.numpy(), FloatType.FLOAT32),
        (PLAIN.numpy().astype(">f4"), FloatType.FLOAT32),
        (np.asfortranarray(PLAIN.double().numpy()), FloatType.FLOAT32),
        (PLAIN.tolist(), FloatType.FLOAT32),
        (PLAIN.bfloat16().requires_grad_().as_subclass(OwnTensor), FloatType.BFLOAT16),
        ((PLAIN.bfloat16().requires_grad_(),), FloatType.BFLOAT16),
        (list(PLAIN.bfloat16()), FloatType.BFLOAT16),
    ],
)
def test_common_model_outputs_are_accepted(features: Any, kind: FloatType) -> None:
    taken = convert_features(features)
    assert (taken.type, taken.values.shape, taken.values.flags.c_contiguous) == (kind, (4, 6), True)
    expected = PLAIN.to(getattr(torch, kind.label)).float().numpy()
    assert np.allclose(taken.array(), expected, atol=0, rtol=1e-7)


def test_vectors_and_integers_are_converted() -> None:
    assert convert_features(PLAIN[0]).values.shape == (1, 6)
    assert convert_features(np.arange(5)).array().tolist() == [[0, 1, 2, 3, 4]]
    assert convert_features([[True, False]]).array().tolist() == [[1, 0]]


def test_features_are_copied() -> None:
    for array in (PLAIN.clone(), PLAIN.bfloat16().clone(), PLAIN.numpy().copy()):
        taken = convert_features(array)
        before = taken.array().copy()
        array *= 0
        assert np.array_equal(taken.array(), before)


@pytest.mark.parametrize(
    ("features", "complaint"),
    [
        (PLAIN.to(torch.complex64), "complex64"),
        (PLAIN.numpy().astype(complex), "complex128"),
        (PLAIN.to(torch.float8_e4m3fn), "float8_e4m3fn: convert it"),
        (PLAIN.to_sparse(), "sparse"),
        (PLAIN.to("meta"), "meta tensors"),
        ([PLAIN[0], PLAIN[0, :3]], "equal size"),
        (np.ma.masked_greater(PLAIN.numpy(), 0), "masked array"),
        (torch.stack([PLAIN, PLAIN]), r"\(2, 4, 6\): put each image's"),
        (np.array([["1", "2"]]), "<U1"),
        (None, "object"),
        (np.array([[2**24 + 1]]), "beyond ±16777216"),
        (np.array([[-(2**40)]]), "beyond ±16777216"),
        (3.0, r"shape \(\)"),
        (torch.zeros(1, 64, 7, 7), r"expected \(tokens, width\): convert a .* map with map.flatten\(2\)\[0\].T"),
    ],
)
def test_lossy_conversion_is_rejected_with_a_reason(features: Any, complaint: str) -> None:
    with pytest.raises(InvalidValue, match=complaint):
        convert_features(features)


def test_encoder_may_return_a_dict_with_a_note() -> None:
    features, beside = convert_encoder_output(
        {"features": PLAIN, "grid_thw": torch.tensor([[1, 2, 2]]), "scale": PLAIN.bfloat16()[0]}
    )
    assert features.values.shape == (4, 6)
    assert (beside["grid_thw"].type, beside["scale"].type) == ("I64", "BF16")  # type: ignore[union-attr]
    with pytest.raises(InvalidValue, match="encode= returned None"):
        convert_encoder_output(None)
    with pytest.raises(InvalidValue, match="without 'features': 'tokens'"):
        convert_encoder_output({"tokens": PLAIN})
    with pytest.raises(InvalidValue, match="reserved for the features"):
        convert_note({"features": "x"})


def test_notes_accept_numbers_and_strings() -> None:
    kept = convert_note({"text": np.str_("wide"), "one": torch.tensor(1.5).bfloat16(), "mask": [torch.tensor(True)]})
    assert note_to_dict(kept) == {"text": "wide", "one": 1.5, "mask": [True]}
    with pytest.raises(InvalidValue, match="note 'sizes': sparse, nested, quantized and meta tensors"):
        convert_note({"sizes": PLAIN.to_sparse()})
    with pytest.raises(InvalidValue, match="this name is reserved by safetensors"):
        pack_note(convert_note({"__metadata__": [1]}))

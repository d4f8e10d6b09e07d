"""Tests for joint image-text embeddings, using small random models."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

transformers = pytest.importorskip("transformers")

from edgecache.encoder.images.preprocessing import parse_preprocessing, preprocess_image  # noqa: E402
from edgecache.encoder.load import load_reference as load  # noqa: E402
from edgecache.protocol.errors import ImageError, ImageTooLarge, InvalidValue, UnsupportedImage  # noqa: E402
from edgecache.protocol.texts import wrap_text  # noqa: E402

from .helpers import photograph, saved, with_texts  # noqa: E402


@pytest.fixture(scope="module", params=["clip", "siglip"])
def model(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    torch.set_num_threads(1)
    return with_texts(request.param, tmp_path_factory.mktemp("models") / request.param)


def unit(vector: NDArray[np.float32]) -> NDArray[np.float32]:
    scaled: NDArray[np.float32] = vector / np.linalg.norm(vector, axis=-1, keepdims=True)
    return scaled


@pytest.mark.slow
def test_image_and_text_embeddings_match_transformers(model: Path) -> None:
    image, file = photograph()
    encoder = load(f"hf:{model}?output=projected")
    features = encoder.encode_batch([wrap_text("A photo of a cat"), file, wrap_text("a dog")])
    assert [one.shape for one in features if isinstance(one, np.ndarray)] == [encoder.shape] * 3
    reference = transformers.AutoModel.from_pretrained(model)
    preprocessing = parse_preprocessing(transformers.AutoImageProcessor.from_pretrained(model).to_dict())
    ids = [[3, 4, 5, 3, 6, 1], [3, 7, 1]]
    for index, tokens in zip((0, 2), ids, strict=True):
        padded = tokens + [0] * (8 - len(tokens)) if model.name == "siglip" else tokens
        with torch.inference_mode():
            expected = reference(
                input_ids=torch.tensor([padded]),
                pixel_values=torch.from_numpy(preprocess_image(image, preprocessing)[None]),
            )
        assert np.allclose(unit(features[index])[0], unit(expected.text_embeds.numpy())[0], atol=1e-5)
        assert np.allclose(unit(features[1])[0], unit(expected.image_embeds.numpy())[0], atol=1e-5)


@pytest.mark.slow
def test_the_output_is_part_of_the_identity(model: Path, tmp_path: Path) -> None:
    plain, projected = load(f"hf:{model}"), load(f"hf:{model}?output=projected")
    assert projected.identity.name == f"{plain.identity.name}?output=projected"
    assert projected.identity.fingerprint != plain.identity.fingerprint
    own = Path(shutil.copytree(model, tmp_path / model.name))
    assert load(f"hf:{own}?output=projected").identity == projected.identity
    (own / "tokenizer.json").write_text((own / "tokenizer.json").read_text().replace('"dog"', '"cow"'))
    assert load(f"hf:{own}?output=projected").identity != projected.identity
    assert load(f"hf:{own}").identity == plain.identity


def test_invalid_input_does_not_fail_batch(model: Path) -> None:
    encoder = load(f"hf:{model}?output=projected")
    long, garbage, short = encoder.encode_batch([wrap_text("a cat " * 4), b"garbage", wrap_text("cat")])
    assert isinstance(long, ImageTooLarge)
    assert "text has 9 tokens; the limit is 8" in str(long)
    assert isinstance(garbage, ImageError)
    assert isinstance(short, np.ndarray)


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["import", "missing file", "corrupt file", "encode"])
def test_tokenizer_failure_disables_only_texts(
    model: Path, failure: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, file = photograph()
    (expected,) = load(f"hf:{model}?output=projected").encode_batch([file])
    path = Path(shutil.copytree(model, tmp_path / "own")) / "tokenizer.json"
    if failure == "import":
        monkeypatch.setitem(sys.modules, "tokenizers", None)
    elif failure == "missing file":
        path.unlink()
    elif failure == "corrupt file":
        path.write_text("{")
    else:
        path.write_text(path.read_text().replace('"unk_token": "?"', '"unk_token": "absent"'))
    error, features = load(f"hf:{path.parent}?output=projected").encode_batch([wrap_text("a zebra"), file])
    assert isinstance(error, UnsupportedImage)
    assert "restart the node" in str(error)
    assert np.array_equal(features, expected)


def test_image_only_encoder_rejects_text(model: Path) -> None:
    (error,) = load(f"hf:{model}").encode_batch([wrap_text("a cat")])
    assert isinstance(error, ImageError)
    assert "run CLIP or SigLIP as hf:ID?output=projected" in str(error)


def test_missing_weights_are_rejected(model: Path, tmp_path: Path) -> None:
    own = Path(shutil.copytree(model, tmp_path / "own"))
    import safetensors.torch

    weights = safetensors.torch.load_file(own / "model.safetensors")
    lost = next(name for name in weights if name.startswith("text_model"))
    del weights[lost]
    safetensors.torch.save_file(weights, own / "model.safetensors", {"format": "pt"})
    with pytest.raises(InvalidValue, match=f"its weights lack {lost}"):
        load(f"hf:{own}?output=projected")


def test_model_without_text_tower_is_rejected(tmp_path: Path) -> None:
    saved("dinov2", tmp_path)
    with pytest.raises(InvalidValue, match="a model of type 'dinov2' has no text tower: expected clip or siglip"):
        load(f"hf:{tmp_path}?output=projected")
    with pytest.raises(InvalidValue, match=r"the suffix must be \?output=projected"):
        load(f"hf:{tmp_path}?output=logits")

"""Tests for `hf:` encoders, using small locally generated models."""

from __future__ import annotations

import json
import pickle
import shutil
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.torch
import torch
from edgecache.encoder.images.preprocessing import parse_preprocessing, preprocess_image
from edgecache.encoder.load import load_reference as load
from edgecache.encoder.models import huggingface
from edgecache.protocol.errors import ImageError, ImageTooLarge, InvalidValue, UndecodableImage, UnsupportedImage
from edgecache.protocol.texts import wrap_text
from numpy.typing import NDArray

from .helpers import SQUARE, photograph, saved, update_config, with_texts

transformers = pytest.importorskip("transformers")


@pytest.fixture(scope="module")
def clip(tmp_path_factory: pytest.TempPathFactory) -> Path:
    torch.set_num_threads(1)
    return saved("clip", tmp_path_factory.mktemp("models") / "my clip@home")


@pytest.fixture
def clip_copy(clip: Path, tmp_path: Path) -> Path:
    """A copy that a test may modify."""
    return Path(shutil.copytree(clip, tmp_path / "clip"))


def encode_image(directory: Path, image: bytes) -> NDArray[np.float32]:
    (features,) = huggingface.load(str(directory)).encode_batch([image])
    assert isinstance(features, np.ndarray)
    return features


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "tower", "tokens"),
    [
        ("clip", "CLIPVisionModel", 17),
        ("siglip", "SiglipVisionModel", 16),
        ("dinov2", "Dinov2Model", 17),
        ("dinov2 with registers", "Dinov2WithRegistersModel", 21),
        ("vit", "ViTModel", 17),
        ("deit", "DeiTModel", 18),
    ],
)
def test_features_match_transformers(kind: str, tower: str, tokens: int, tmp_path: Path) -> None:
    directory = saved(kind, tmp_path / kind)
    pil_image, image = photograph()
    encoder = huggingface.load(str(directory))
    assert encoder.shape == (tokens, 32)
    features = encode_image(directory, image)

    processor = transformers.AutoImageProcessor.from_pretrained(directory)
    model = getattr(transformers, tower).from_pretrained(directory)
    with torch.inference_mode():
        expected = model(**processor(images=pil_image, return_tensors="pt")).last_hidden_state[0].numpy()
    assert features.dtype == np.float32
    assert np.abs(features - expected).max() < 0.05 * np.abs(expected).max()  # Pixels may be rounded differently.
    cosine = (features * expected).sum() / np.linalg.norm(features) / np.linalg.norm(expected)
    assert cosine > 0.9999


# A processor's configuration as different versions wrote it, all with the same effect on pixels.
LEGACY_2022 = {
    "crop_size": 32,
    "do_center_crop": True,
    "do_normalize": True,
    "do_resize": True,
    "feature_extractor_type": "CLIPFeatureExtractor",
    "image_mean": [0.48145466, 0.4578275, 0.40821073],
    "image_std": [0.26862954, 0.26130258, 0.27577711],
    "resample": 3,
    "size": 32,
}
FAST = {
    **LEGACY_2022,
    "crop_size": SQUARE,
    "data_format": "channels_first",
    "do_pad": None,
    "image_processor_type": "CLIPImageProcessorFast",
    "size": {"shortest_edge": 32},
}


@pytest.mark.parametrize("config", [LEGACY_2022, FAST, {}])
def test_legacy_processor_configs_give_same_encoder(config: dict[str, object], clip_copy: Path) -> None:
    expected = huggingface.load(str(clip_copy)).identity
    path = clip_copy / "preprocessor_config.json"
    config = config or {"image_processor": json.loads(path.read_text())}
    path.unlink()
    (clip_copy / ("processor_config.json" if "image_processor" in config else path.name)).write_text(json.dumps(config))
    assert huggingface.load(str(clip_copy)).identity == expected


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"do_resize": False}, r"do_resize: false.*set do_resize to true"),
        ({"do_flip_channel_order": True}, "has do_flip_channel_order, which edgecache does not support"),
        ({"do_pad": True, "pad_size": {"height": 48, "width": 48}}, "pads to .*48"),
        ({"resample": 9}, "resample 9, expected an integer from 0 to 5"),
        ({"image_mean": [0.5]}, "image_mean .*expected one number per RGB channel"),
        ({"size": {"shortest_edge": 10**6}, "crop_size": 10**6}, "a side of 1000000 pixels, expected 1 to 8192"),
        ({"crop_size": {"height": 4, "width": 4}}, "images of 4 × 4 pixels, but a patch is 8 × 8"),
        ({"image_processor_type": "TheirOwnProcessor"}, "its image processor cannot be read"),
    ],
)
def test_unsupported_processor_is_rejected(changes: dict[str, Any], message: str, clip_copy: Path) -> None:
    update_config(clip_copy, "preprocessor_config.json", **changes)
    with pytest.raises(InvalidValue, match=message):
        huggingface.load(str(clip_copy))


def test_broken_torchvision_is_reported(clip: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_import(*_: object, **__: object) -> None:
        raise ModuleNotFoundError("no AutoImageProcessor") from RuntimeError("operator torchvision::nms does not exist")

    monkeypatch.setattr(transformers.AutoImageProcessor, "from_pretrained", fail_import)
    with pytest.raises(InvalidValue, match="operator torchvision::nms does not exist"):
        huggingface.load(str(clip))


def test_model_adapts_to_processor_size(clip_copy: Path) -> None:
    update_config(clip_copy, "preprocessor_config.json", crop_size={"height": 24, "width": 24})
    encoder = huggingface.load(str(clip_copy))
    assert encoder.model.shape.image_side == 24
    assert encoder.shape == (1 + 9, 32)


def test_local_model_has_header_safe_name_and_local_version(clip: Path) -> None:
    encoder = huggingface.load(str(clip))
    assert str(encoder.identity) == "hf:my-clip-home@local"


def test_invalid_image_does_not_fail_batch(clip: Path) -> None:
    _, image = photograph()
    good, bad, same = huggingface.load(str(clip)).encode_batch([image, b"garbage", image])
    assert isinstance(bad, UndecodableImage)
    assert np.array_equal(np.asarray(good), np.asarray(same))


def test_the_identity_changes_only_with_weights_and_preprocessing(clip_copy: Path) -> None:
    first = huggingface.load(str(clip_copy)).identity
    assert huggingface.load(str(clip_copy)).identity == first

    update_config(clip_copy, "preprocessor_config.json", image_mean=[0.5, 0.5, 0.5])
    second = huggingface.load(str(clip_copy)).identity
    weights = safetensors.torch.load_file(clip_copy / "model.safetensors")
    weights["vision_model.post_layernorm.bias"] += 1
    safetensors.torch.save_file(weights, clip_copy / "model.safetensors", metadata={"format": "pt"})
    third = huggingface.load(str(clip_copy)).identity
    assert len({first.digest, second.digest, third.digest}) == 3


def test_pickled_weights_are_refused_and_never_opened(clip_copy: Path, tmp_path: Path) -> None:
    class Trap:
        def __reduce__(self) -> tuple[object, tuple[Path]]:
            return Path.touch, (tmp_path / "sprung",)

    (clip_copy / "model.safetensors").unlink()
    (clip_copy / "pytorch_model.bin").write_bytes(pickle.dumps(Trap()))
    with pytest.raises(InvalidValue, match=r"pytorch_model\.bin, expected safetensors"):
        huggingface.load(str(clip_copy))
    assert not (tmp_path / "sprung").exists()


def test_nan_weights_are_refused_by_name(clip_copy: Path) -> None:
    weights = safetensors.torch.load_file(clip_copy / "model.safetensors")
    weights["vision_model.pre_layrnorm.bias"][0] = torch.nan
    safetensors.torch.save_file(weights, clip_copy / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(InvalidValue, match=r"1 of 32 weights in first_norm\.bias are not finite"):
        huggingface.load(str(clip_copy))


def test_missing_weights_are_rejected(clip_copy: Path) -> None:
    weights = safetensors.torch.load_file(clip_copy / "model.safetensors")
    del weights["vision_model.encoder.layers.1.layer_norm2.bias"]
    safetensors.torch.save_file(weights, clip_copy / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(InvalidValue, match=r"lack blocks\.1\.mlp_norm\.bias"):
        huggingface.load(str(clip_copy))


@pytest.mark.parametrize(
    ("file", "content"),
    [
        ("model.safetensors", "garbage"),
        ("config.json", "{"),
        ("config.json", "{}"),
        ("config.json", '{"model_type": "bert"}'),
        ("preprocessor_config.json", "{"),
    ],
)
def test_a_damaged_directory_is_refused(clip_copy: Path, file: str, content: str) -> None:
    assert (clip_copy / file).exists()
    (clip_copy / file).write_text(content)
    with pytest.raises(InvalidValue):
        huggingface.load(str(clip_copy))


def test_a_source_that_is_neither_directory_nor_id_is_refused() -> None:
    with pytest.raises(InvalidValue, match="neither a directory nor a model ID"):
        huggingface.load("no/such/directory")


@pytest.mark.parametrize(
    ("processor", "options"),
    [
        ("CLIPImageProcessor", {}),
        ("SiglipImageProcessor", {}),
        ("BitImageProcessor", {}),
        ("ViTImageProcessor", {}),
        ("ConvNextImageProcessor", {}),
        ("ConvNextImageProcessor", {"size": 96, "crop_pct": 0.9}),
    ],
)
def test_preprocessing_matches_transformers(processor: str, options: dict[str, Any]) -> None:
    reference = getattr(transformers, processor)(**options)
    pil_image, _ = photograph()
    expected = reference(images=pil_image, return_tensors="np")["pixel_values"][0]
    pixels = preprocess_image(pil_image, parse_preprocessing(reference.to_dict()))
    assert pixels.shape == expected.shape
    levels = np.abs(pixels - expected) * 255 * min(reference.image_std)
    assert levels.max() < 2.5  # Out of 255. Ties may be rounded differently.
    assert levels.mean() < 0.02


@pytest.mark.parametrize("kind", ["LevitImageProcessor", "PerceiverImageProcessor", "PoolFormerImageProcessor"])
def test_processor_with_custom_cropping_is_rejected(kind: str) -> None:
    with pytest.raises(InvalidValue, match=f"it has a {kind}"):
        parse_preprocessing(getattr(transformers, kind)().to_dict())


@pytest.mark.parametrize(
    "config",
    [
        {"size": {"shortest_edge": 32}},
        {"size": {"shortest_edge": 32}, "do_center_crop": True, "crop_size": {"height": 48, "width": 48}},
        {"size": {"longest_edge": 32}},
        {"size": SQUARE, "do_resize": False},
        {"size": {}},
    ],
)
def test_processor_without_fixed_size_is_rejected(config: dict[str, Any]) -> None:
    with pytest.raises(InvalidValue, match="expected a height and width"):
        parse_preprocessing(
            {"image_mean": [0, 0, 0], "image_std": [1, 1, 1], "resample": 3, "rescale_factor": 1.0, **config}
        )


# Tests for joint image-text embeddings, using small random models.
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


def test_missing_projection_is_rejected(model: Path, tmp_path: Path) -> None:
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

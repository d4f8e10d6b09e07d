"""Tests for backbones that run through transformers or timm."""

import io
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from edgecache.encoder.load import load, load_reference
from edgecache.protocol.errors import ImageTooLarge, InvalidValue
from PIL import Image
from safetensors.numpy import load_file, save_file

PHOTO = Path(__file__).parents[3] / "docs/photos/chelsea.png"
SQUARE = {"height": 32, "width": 32}
VIT = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 32}
RESNET = {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1]}


def save(directory, family, processor=None, head="Model", **config):
    torch.manual_seed(0)
    getattr(transformers, family + head)(getattr(transformers, f"{family}Config")(**config)).save_pretrained(directory)
    (processor or transformers.ViTImageProcessor(size=SQUARE)).save_pretrained(directory)
    return f"hf:{directory}"


def assert_features(spec, tokens, pooled):
    encoders = load(spec), load(f"{spec}?output=pooled")
    assert encoders[0].identity != encoders[1].identity
    for encoder, expected in zip(encoders, (tokens, pooled), strict=True):
        assert encoder.shape == expected.shape
        np.testing.assert_allclose(encoder.encode_batch([PHOTO.read_bytes()])[0], expected.numpy(), atol=1e-4)


def assert_matches_transformers(source):
    pixels = transformers.AutoImageProcessor.from_pretrained(source, use_fast=False)(
        Image.open(PHOTO), return_tensors="pt"
    )
    with torch.no_grad():
        output = transformers.AutoModel.from_pretrained(source)(**pixels)
    hidden = output.last_hidden_state[0]
    assert_features(
        f"hf:{source}", hidden.flatten(1).T if hidden.ndim == 3 else hidden, output.pooler_output.flatten(1)
    )


def test_small_resnet_matches_transformers(tmp_path):
    save(tmp_path, "ResNet", **RESNET)
    assert_matches_transformers(tmp_path)


@pytest.mark.soak
def test_resnet_50_matches_transformers():
    assert_matches_transformers("microsoft/resnet-50")


def test_swin_with_a_custom_crop_matches_transformers(tmp_path):
    processor = transformers.LevitImageProcessor(size={"shortest_edge": 32}, crop_size=SQUARE)
    save(tmp_path, "Swin", processor, image_size=32, embed_dim=8, depths=[1, 1], num_heads=[1, 1], window_size=4)
    assert_matches_transformers(tmp_path)


def test_resnet_18_matches_timm():
    timm = pytest.importorskip("timm", reason="needs the timm extra")
    model = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=0).eval()
    pixels = timm.data.create_transform(**timm.data.resolve_model_data_config(model))(Image.open(PHOTO))[None]
    with torch.no_grad():
        assert_features("hf:timm/resnet18.a1_in1k", model.forward_features(pixels)[0].flatten(1).T, model(pixels))


def test_processor_is_part_of_the_identity(tmp_path):
    before = load(save(tmp_path, "ResNet", **RESNET)).identity
    assert load(save(tmp_path, "ResNet", **RESNET)).identity == before
    bicubic = transformers.ViTImageProcessor(size=SQUARE, resample=3)
    assert load(save(tmp_path, "ResNet", bicubic, **RESNET)).identity != before


def test_extreme_aspect_ratio_fails_only_that_image(tmp_path):
    files = [io.BytesIO(), io.BytesIO()]
    for file, width in zip(files, (100, 101), strict=True):
        Image.new("RGB", (width, 1)).save(file, "PNG")
    accepted, rejected = load(save(tmp_path, "ResNet", **RESNET)).encode_batch([file.getvalue() for file in files])
    assert isinstance(accepted, np.ndarray)
    assert isinstance(rejected, ImageTooLarge)


def test_random_masking_is_refused(tmp_path):
    with pytest.raises(InvalidValue, match="different features for the same image"):
        load(save(tmp_path, "ViTMAE", patch_size=4, **VIT))


def test_untrained_pooler_is_refused(tmp_path):
    spec = save(tmp_path, "ViT", **VIT) + "?output=pooled"
    weights = load_file(tmp_path / "model.safetensors")
    del weights["pooler.dense.bias"]
    save_file(weights, tmp_path / "model.safetensors", {"format": "pt"})
    for each in (spec, spec.replace("hf:", "int8:")):
        with pytest.raises(InvalidValue, match=r"lack .*pooler\.dense\.bias"):
            load_reference(each)


def test_variable_input_size_is_refused(tmp_path):
    with pytest.raises(InvalidValue, match="keeps the aspect ratio"):
        load(save(tmp_path, "ResNet", transformers.BitImageProcessor(do_center_crop=False), **RESNET))


def test_truncated_weights_are_refused(tmp_path):
    spec, weights = save(tmp_path, "ResNet", **RESNET), tmp_path / "model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-1])
    with pytest.raises(InvalidValue, match="cannot run"):
        load(spec)

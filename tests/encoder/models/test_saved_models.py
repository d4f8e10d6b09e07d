"""Saves each family as teams do, and compares the features with those of the model that was saved."""

import shutil

import numpy as np
import pytest
import sentencepiece
import torch
from edgecache.encoder.load import load, load_reference
from edgecache.encoder.models.agreement import compute_worst_cosine
from edgecache.encoder.models.tokenizer import TextTokenizer
from edgecache.protocol.errors import InvalidValue, UnsupportedImage
from edgecache.protocol.texts import wrap_text
from safetensors.torch import load_file, save_file
from torch import nn

from .helpers import SQUARE, TEXT, VISION, load_without_torch, photograph, saved, transformers, update_config

pytestmark = pytest.mark.slow

POOLED, PROJECTED = "?output=pooled", "?output=projected"
IMAGE, FILE = photograph()
JOINT = {"vision_config": VISION, "text_config": TEXT}
FAMILIES = {
    "vit": ("ViTForImageClassification", VISION),
    "bare vit": ("ViTModel", VISION),
    "deit": ("DeiTForImageClassification", VISION),
    "dinov2": ("Dinov2ForImageClassification", VISION),
    "swiglu": ("Dinov2WithRegistersForImageClassification", VISION | {"use_swiglu_ffn": True}),
    "clip": ("CLIPModel", JOINT),
    "clip vision": ("CLIPVisionModelWithProjection", VISION),
    "siglip": ("SiglipModel", JOINT),
    "siglip vision": ("SiglipVisionModel", VISION),
}


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch, one_thread):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def build(family, directory):
    """Save a model and its processor, and return the model and the photograph's pixels."""
    torch.manual_seed(0)
    class_name, settings = FAMILIES[family]
    model_class = getattr(transformers, class_name)
    model = model_class(model_class.config_class(**settings)).eval().requires_grad_(False)
    for parameter in model.parameters():  # Zeros and ones would hide mistakes.
        parameter += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(directory)
    processor = transformers.ViTImageProcessor(size=SQUARE)
    processor.save_pretrained(directory)
    return model, processor(IMAGE, return_tensors="pt").pixel_values


def save_layout(model, tower, layout, directory):
    path = directory / "model.safetensors"
    state = model.state_dict()
    match layout:
        case "regressor":
            model.regressor = nn.Linear(32, 1)
            model.loss = nn.CrossEntropyLoss(torch.ones(3))
            model.save_pretrained(directory)
        case "own norm in shards":
            if tower is not model:
                model.layernorm = nn.LayerNorm(32)
                model.post_layernorm = nn.LayerNorm(32)
            path.unlink()
            model.save_pretrained(directory, max_shard_size="40KB")
        case "accelerate beside a backup":
            save_file({name: values / 2 for name, values in load_file(path).items()}, directory / "old.safetensors")
            save_file(state, path)
        case "compiled":
            save_file(nn.ModuleDict({"_orig_mod": model}).state_dict(), path)
        case "lightning":
            block = nn.TransformerEncoderLayer(32, 2, 8)
            head = nn.TransformerEncoder(block, 1, enable_nested_tensor=False)
            save_file(nn.ModuleDict({"model": model, "encoder": head}).state_dict(), path)
        case "teacher":
            save_file(load_file(path) | {f"teacher.{name}": values / 2 for name, values in state.items()}, path)


def assert_every_runtime_gives(expected, source, file=FILE):
    reference = load_reference(f"hf:{source}")
    lossless = load_without_torch(f"hf:{source}")
    assert reference.identity == lossless.identity
    for encoder in (reference, lossless):
        np.testing.assert_allclose(encoder.encode_batch([file])[0], np.asarray(expected), atol=4e-3, strict=True)
    assert compute_worst_cosine(load(f"int8:{source}").encode_batch([file])[0], np.asarray(expected)) > 0.995


@pytest.mark.parametrize(
    "layout", ["regressor", "own norm in shards", "accelerate beside a backup", "compiled", "lightning", "teacher"]
)
@pytest.mark.parametrize("family", FAMILIES)
def test_features_are_those_of_the_saved_model(family, layout, tmp_path):
    model, pixels = build(family, tmp_path)
    tower = getattr(model, "vision_model", model.base_model)
    result = tower(pixels)
    save_layout(model, tower, layout, tmp_path)
    assert_every_runtime_gives(result.last_hidden_state[0], tmp_path)
    pooled = result.last_hidden_state[:, 0] if result.pooler_output is None else result.pooler_output
    if family.startswith("clip"):
        assert_every_runtime_gives(model.visual_projection(pooled), f"{tmp_path}{PROJECTED}")
    else:
        assert_every_runtime_gives(pooled, f"{tmp_path}{POOLED}")


def test_head_with_blocks_of_its_own_is_not_part_of_the_tower(tmp_path):
    model, pixels = build("dinov2", tmp_path)
    model.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(32, 2, 8), 3, enable_nested_tensor=False)
    model.save_pretrained(tmp_path)
    assert_every_runtime_gives(model.dinov2(pixels).pooler_output, f"{tmp_path}{POOLED}")


def test_several_unusual_towers_are_refused_by_name(tmp_path):
    path = saved("dinov2", tmp_path) / "model.safetensors"
    weights = load_file(path)
    save_file({f"{role}.{name}": weights[name].clone() for name in weights for role in ("model", "ema")}, path)
    for spec in (f"int8:{tmp_path}", f"hf:{tmp_path}{POOLED}"):
        with pytest.raises(InvalidValue, match=r"several vision towers \(ema, model\).*save_pretrained"):
            load_reference(spec)


@pytest.mark.parametrize("name", ["adapter.bias", "embeddings.prompt", "layers.0.attention.q_proj.bias"])
def test_unknown_or_repeated_tensor_inside_the_tower_is_refused(name, tmp_path):
    path = saved("vit", tmp_path) / "model.safetensors"
    save_file(load_file(path) | {f"vit.{name}": torch.ones(32)}, path)
    with pytest.raises(InvalidValue, match=f"unexpected tensors for vit: {name}.*onnx:FILE"):
        load(f"int8:{tmp_path}")


def test_projection_without_a_text_tower_refuses_texts(tmp_path):
    build("clip vision", tmp_path)
    for kind in ("hf", "int8"):
        (refusal,) = load_reference(f"{kind}:{tmp_path}{PROJECTED}").encode_batch([wrap_text("a cat")])
        assert isinstance(refusal, UnsupportedImage)


@pytest.mark.parametrize(
    ("kind", "file", "changes"),
    [
        ("vit", "preprocessor_config.json", {"image_processor_type": "ViTFeatureExtractor", "size": 32}),
        ("vit", "preprocessor_config.json", {"size": 32.0}),
        ("vit", "preprocessor_config.json", {"size": {"height": 32.0, "width": 32.0}}),
        ("vit", "config.json", {"image_size": 32.0, "patch_size": 8.0}),
        ("dinov2", "preprocessor_config.json", {"size": {"shortest_edge": 40.0}}),
        ("dinov2", "preprocessor_config.json", {"size": {"shortest_edge": 40.0}, "crop_size": 32.0}),
        ("dinov2", "preprocessor_config.json", {"size": 40.0, "crop_size": {"height": 32.0, "width": 32.0}}),
    ],
)
def test_other_spellings_of_a_setting_give_the_same_features(kind, file, changes, tmp_path):
    saved(kind, tmp_path)
    expected = {output: load_reference(f"hf:{tmp_path}{output}").encode_batch([FILE])[0] for output in ("", POOLED)}
    update_config(tmp_path, file, **changes)
    for output, features in expected.items():
        assert_every_runtime_gives(features, f"{tmp_path}{output}")


def test_siglip_embeds_texts_with_its_saved_tokenizer(tmp_path):
    directory = tmp_path / "shelf"
    model, _ = build("siglip", directory)
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(["a photo of an empty shelf", "12 red bottles <unk>"]),
        model_prefix=str(tmp_path / "spiece"),
        vocab_size=50,
        hard_vocab_limit=False,
        minloglevel=2,
    )
    tokenizer = transformers.SiglipTokenizer(str(tmp_path / "spiece.model"))
    tokenizer.add_tokens(["sku-1"])
    tokenizer.save_pretrained(directory)
    ours = TextTokenizer(directory, "siglip", 64)
    for text in ("", "12  RED, bottles!", "a sku-1 shelf", "a </s> café"):
        assert ours.encode(text) == tokenizer(text, padding="max_length").input_ids
    tokens = tokenizer("An empty shelf.", padding="max_length", return_tensors="pt").input_ids
    expected = model.text_model(tokens).pooler_output
    assert_every_runtime_gives(expected, f"{directory}{PROJECTED}", wrap_text("An empty shelf."))

    def depends_on_spiece(output):
        shutil.copy(tmp_path / "spiece.model", directory)
        before = load(f"int8:{directory}{output}").identity
        (directory / "spiece.model").unlink()
        return load(f"int8:{directory}{output}").identity != before

    assert [depends_on_spiece(output) for output in ("", POOLED, PROJECTED)] == [False, False, True]
    (directory / "tokenizer.json").write_text("{}")
    assert not depends_on_spiece(PROJECTED)

"""examples/classify.py, against transformers and a real node."""

import os
import runpy
import subprocess
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest
import torch
from edgecache import SyncClient
from edgecache.encoder.load import load, load_reference
from PIL import Image
from safetensors.torch import load_file, save_file

from tests import forks
from tests.encoder.models.helpers import SQUARE, TEXT, VISION, transformers, update_config

SCRIPT = Path(__file__).parents[3] / "examples" / "classify.py"
Head = runpy.run_path(str(SCRIPT))["Head"]
FAMILIES = ("ViT", "DeiT", "CLIP", "Siglip", "Dinov2", "Dinov2WithRegisters")
CLASSIFIERS = [*(f"{family}ForImageClassification" for family in FAMILIES), "DeiTForImageClassificationWithTeacher"]
LABELS = dict(enumerate("abcde"))
IMAGE = Image.fromarray(np.random.default_rng(0).integers(0, 256, (32, 32, 3), dtype=np.uint8))
TOKENS = np.ones((17, 32), np.float32)


@pytest.fixture(autouse=True)
def _own_packed_weights(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def save(directory, architecture=CLASSIFIERS[0]):
    """Save a classifier in shards of bfloat16, and return its logits for `IMAGE`."""
    torch.manual_seed(0)
    kind = getattr(transformers, architecture)
    settings = VISION
    if architecture.startswith(("CLIP", "Siglip")):
        settings = {"vision_config": VISION, "text_config": TEXT}
    model = kind(kind.config_class(**settings, id2label=LABELS)).eval().requires_grad_(False)
    for weight in model.parameters():
        weight.add_(0.1 * torch.randn_like(weight))
    model.bfloat16().save_pretrained(directory, max_shard_size="20KB")
    processor = transformers.ViTImageProcessor(size=SQUARE)
    processor.save_pretrained(directory)
    return model.float()(**processor(IMAGE, return_tensors="pt")).logits[0].numpy()


def take_tensors(directory):
    """Return the saved tensors, and delete their files."""
    tensors = {}
    for file in directory.glob("*.safetensors"):
        tensors |= {name: tensor.clone() for name, tensor in load_file(file).items()}
        file.unlink()
    (directory / "model.safetensors.index.json").unlink()
    return tensors


def save_wrapped(directory, tensors, prefix, extra_names=()):
    wrapped = {prefix + name: tensor for name, tensor in tensors.items()}
    save_file(wrapped | {name: torch.ones(5) for name in extra_names}, directory / "model.safetensors")


@pytest.mark.parametrize("architecture", CLASSIFIERS)
def test_logits_match_transformers(architecture, tmp_path):
    expected = save(tmp_path, architecture)
    tokens = load_reference(f"hf:{tmp_path}", 1).encode_image(IMAGE)  # `load` would first time both runtimes.
    head = Head(tmp_path)
    np.testing.assert_allclose(head.compute_logits(tokens), expected, atol=0.005)
    assert head.classify(tokens) == LABELS[expected.argmax()]

    tensors = take_tensors(tmp_path)
    for prefix in ("_orig_mod.", "model.", "model._orig_mod."):  # torch.compile, Lightning and both
        save_wrapped(tmp_path, tensors, prefix)
        np.testing.assert_array_equal(Head(tmp_path).compute_logits(tokens), head.compute_logits(tokens))


@pytest.mark.parametrize(
    ("prefix", "extra"),
    [
        ("model.", "calibration.weight"),
        ("model.", "classifier.weight"),
        ("model.", "model.temperature"),
        ("_orig_mod.model.", "_orig_mod.calibration.weight"),
        ("", "calibration.weight"),
    ],
)
def test_layer_after_the_classifier_is_refused(prefix, extra, tmp_path):
    save(tmp_path)
    save_wrapped(tmp_path, take_tensors(tmp_path), prefix, [extra])
    with pytest.raises(ValueError, match=rf"extra tensors \['{extra}'\]"):
        Head(tmp_path)


def test_head_needs_no_tower_and_is_not_mistaken_for_one(tmp_path):
    save(tmp_path)
    expected = Head(tmp_path).classify(TOKENS)
    head = {name: tensor for name, tensor in take_tensors(tmp_path).items() if name.startswith("classifier.")}
    save_wrapped(tmp_path, head, "")
    assert Head(tmp_path).classify(TOKENS) == expected
    save_wrapped(tmp_path, head, "", ["layernorm.weight"])
    with pytest.raises(ValueError, match="extra tensors"):
        Head(tmp_path)


def test_any_label_is_printable(tmp_path):
    save(tmp_path)
    index = Head(tmp_path).compute_logits(TOKENS).argmax()
    for label, expected in (4011, "4011"), ("a\x1b[2J\nb", r"a\x1b[2J\x0ab"):
        update_config(tmp_path, "config.json", id2label=dict.fromkeys(LABELS, label))
        assert Head(tmp_path).classify(TOKENS) == expected
    update_config(tmp_path, "config.json", id2label=None)
    assert Head(tmp_path).classify(TOKENS) == f"LABEL_{index}"


def test_multi_label_head_gives_every_likely_label(tmp_path):
    expected = save(tmp_path)
    update_config(tmp_path, "config.json", problem_type="multi_label_classification")
    labels = Head(tmp_path).classify(load(f"int8:{tmp_path}").encode_image(IMAGE)).split("; ")
    assert len(labels) > 1
    assert labels == [label for index, label in LABELS.items() if expected[index] > 0]


@pytest.mark.parametrize(
    ("config", "tokens", "message"),
    [
        ({}, TOKENS[:1], "pooled"),
        ({}, TOKENS[:, :8], "another model"),
        ({"architectures": ["ShelfModel"]}, TOKENS, "unknown head .*ShelfModel"),
        ({"architectures": CLASSIFIERS[-1:]}, TOKENS, "unknown head with the tensors"),
        ({"id2label": dict(enumerate("abcdef"))}, TOKENS, "5 outputs.*id2label"),
        ({"id2label": dict(enumerate("ab"))}, TOKENS, "5 outputs.*id2label"),
        ({"id2label": dict(enumerate("abcde", start=1))}, TOKENS, "keys 0 to 4"),
        ({"id2label": list("abcde")}, TOKENS, "keys 0 to 4"),
        ({"problem_type": "regression"}, TOKENS, "numbers instead of labels"),
    ],
)
def test_doubtful_answer_is_refused(config, tokens, message, tmp_path):
    save(tmp_path)
    update_config(tmp_path, "config.json", **config)
    with pytest.raises(ValueError, match=message):
        Head(tmp_path).classify(tokens)


def test_example_names_its_encoder_for_files_and_hashes(nodes, tmp_path):
    label = LABELS[save(tmp_path / "shelf").argmax()]
    IMAGE.save(tmp_path / "photo.png")
    digest = sha256((tmp_path / "photo.png").read_bytes()).hexdigest()
    spec = f"int8:{tmp_path}/shelf"
    encoders = "--encoder", spec, "--encoder", f"{spec}?output=pooled"  # The last one is the default.
    node = nodes.start("--no-mdns", "--peer-listen", "127.0.0.1:0", *encoders)

    def classify(*arguments):
        command = [forks.EDGECACHE.python, SCRIPT, "shelf", *arguments]
        environment = os.environ | {"EDGECACHE_URL": node.url}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout.split()

    assert classify("photo.png", digest[:12]) == (0, ["photo.png", label, digest[:12], label])
    with SyncClient(node.url) as cache:
        fingerprint = cache.get(digest, encoder="int8:shelf").key.encoder.fingerprint.hex()[:8]
    pinned = f"int8:shelf@local~{fingerprint}"
    assert classify("0" * 64, "missing.png", digest, "--encoder", pinned) == (1, [digest, label])
    assert classify("photo.png", digest, "--encoder", "int8:shelf@local~00000000") == (1, [])

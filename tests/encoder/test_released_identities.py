"""Pins the fingerprints and bits that 0.9.0 gave a team's own models. If one changes, their stored entries all miss."""

import io
import json
import sys
from hashlib import sha256

import numpy as np
import pytest
from edgecache.encoder.hub.model_files import get_cache_directory
from edgecache.encoder.load import load
from PIL import Image
from safetensors.numpy import load_file

from tests.encoder.native.models import noise, save_with_processor

POOLED = "?output=pooled"


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setitem(sys.modules, "transformers", None)


def write_weights(path, tensors):
    """Write a safetensors file whose bytes do not depend on the release of that library."""
    header = {}
    data = b""
    for name, values in sorted(tensors.items()):
        header[name] = {"dtype": "F32", "shape": values.shape, "data_offsets": [len(data), len(data) + values.nbytes]}
        data += values.tobytes()
    text = json.dumps(header).encode()
    path.write_bytes(len(text).to_bytes(8, "little") + text + data)


def save_classifier(directory, family="vit", depth=1, head=()):
    tower = load_file(save_with_processor(directory, depth=depth) / "model.safetensors")
    if family == "deit":
        tower["embeddings.distillation_token"] = noise(2, 1, 1, 36)
        tower["embeddings.position_embeddings"] = noise(3, 1, 38, 36)
        config = directory / "config.json"
        config.write_text(config.read_text().replace("vit", "deit"))
        (directory / "preprocessor_config.json").write_text('{"size": 24, "crop_size": 24}')
    tensors = {f"{family}.{name}": values for name, values in tower.items()}
    tensors |= make_layer("classifier", 3, 36) | dict(head)
    write_weights(directory / "model.safetensors", tensors)
    return tensors


def make_layer(name, *shape):
    return {f"{name}.weight": noise(f"own {name}", *shape), f"{name}.bias": noise(f"own {name} bias", shape[0])}


def summarize(spec):
    """Return the first digits of the fingerprint and of the digest of an image's features."""
    file = io.BytesIO()
    Image.fromarray((noise(0, 24, 24, 3) * 127 + 128).astype(np.uint8)).save(file, "PNG")
    encoder = load(spec)
    (features,) = encoder.encode_batch([file.getvalue()])
    return f"{encoder.identity.fingerprint.hex()[:8]} {sha256(features.tobytes()).hexdigest()[:8]}"


RECIPES = {
    "fast": ["4c3a398f 5875e021", "6228708b e1b4d834"],
    "balanced": ["5c6dbfc5 14e42e11", "0edea3c9 01a20765"],
    "int16": ["f79616e6 bf17ed1b", "74fad721 dc164ead"],
    "float32": ["14883e1d 3f3dc29f", "19aa3359 a73c233b"],
}


def test_each_int8_recipe_keeps_its_fingerprint_and_bits(tmp_path):
    save_classifier(tmp_path, depth=5)  # With fewer blocks, `balanced` lacks one of its precisions.
    for recipe, released in RECIPES.items():
        assert f"recipe {recipe}," in load(f"int8:{tmp_path}").runtime
        assert [summarize(f"int8:{tmp_path}{output}") for output in ("", POOLED)] == released
        for packed in get_cache_directory().glob("*.vit"):
            packed.with_suffix(".rejected").touch()


def save_folder(directory, layout):
    tensors = save_classifier(directory)
    second = directory / "second.safetensors"
    match layout:
        case "classifier in a second file" | "regressor in a second file":
            write_weights(second, make_layer(layout.split()[0], 2, 36))
        case "equal backup":
            write_weights(second, tensors)
        case "older backup":
            write_weights(second, {name: values / 2 for name, values in tensors.items()})
        case "backup with current names":
            write_weights(second, {name.replace("encoder.layer", "layers"): tensors[name] for name in tensors})
        case "compiled backup":
            write_weights(second, {f"_orig_mod.{name}": values for name, values in tensors.items()})
        case "two files without an index":
            (directory / "model.safetensors").rename(directory / "first.safetensors")
            write_weights(second, {name.removeprefix("vit."): values / 2 for name, values in tensors.items()})
        case "pooler beside the tower":
            save_classifier(directory, head=make_layer("pooler.dense", 36, 36))
        case "float before the crop":
            settings = {"size": {"height": 24.0, "width": 24.0}, "do_center_crop": True, "crop_size": 24}
            (directory / "preprocessor_config.json").write_text(json.dumps(settings))
        case "vit with a second layernorm" | "deit with a second layernorm":
            save_classifier(directory, layout.split()[0], head=make_layer("layernorm", 36))


SPECS = ["int8:{}", "int8:{}" + POOLED, "hf:{}", "hf:{}" + POOLED]
FOLDERS = {
    "classifier in a second file": ["b0d04f72 8b25e974", "ba6b1a5c 6af5e85b", "5d81eacf 790e6ad3", "1676ae74 3e507206"],
    "regressor in a second file": ["b0d04f72 8b25e974", "ba6b1a5c 6af5e85b", "73e97461 790e6ad3", "831d99c0 3e507206"],
    "equal backup": ["b0d04f72 8b25e974", "ba6b1a5c 6af5e85b", "57ad4ca9 790e6ad3", "8fd33e94 3e507206"],
    "older backup": ["b0d04f72 8b25e974", "ba6b1a5c 6af5e85b", "73e97461 790e6ad3", "03482190 3e507206"],
    "backup with current names": ["b0d04f72 8b25e974", "ba6b1a5c 6af5e85b", "73e97461 790e6ad3", "14b8cc53 3e507206"],
    "compiled backup": ["b0d04f72 8b25e974", "ba6b1a5c 6af5e85b", "73e97461 790e6ad3", "f1a1f05e 3e507206"],
    "two files without an index": ["c33ebdbc fefb1235", "bb8e1388 181762f7", "1091c44a a9387809", "17f3a9f4 055f6694"],
    "pooler beside the tower": ["3f6bd4f1 8b25e974", "c7eb38bb b1b740e2", "4bd6e274 790e6ad3", "61a09f5e c9af89a3"],
    "float before the crop": ["511da4d1 8b25e974", "a0778298 6af5e85b", "a048af04 790e6ad3", "d3a324d7 3e507206"],
    "vit with a second layernorm": ["18fc63d9 8b25e974", "94214ec7 6af5e85b", "1b0ef657 790e6ad3"],
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", FOLDERS)
def test_folder_that_was_read_correctly_keeps_its_fingerprint_and_bits(layout, tmp_path):
    save_folder(tmp_path, layout)
    for spec, released in zip(SPECS, FOLDERS[layout], strict=False):
        assert summarize(spec.format(tmp_path)) == released


@pytest.mark.parametrize(
    ("family", "spec", "released"),
    [
        ("deit", SPECS[0], "7cf39681"),
        ("deit", SPECS[1], "1badb1a5"),
        ("deit", SPECS[2], "ac818b07"),
        ("deit", SPECS[3], "d799f194"),
        ("vit", SPECS[3], "6c886040"),  # Our reader took the right norm, but transformers took the head's.
    ],
)
def test_folder_that_was_misread_gets_a_new_fingerprint_and_the_right_bits(family, spec, released, tmp_path):
    save_classifier(tmp_path, family)
    _, expected = summarize(spec.format(tmp_path)).split()
    save_folder(tmp_path, f"{family} with a second layernorm")
    fingerprint, bits = summarize(spec.format(tmp_path)).split()
    assert fingerprint != released
    assert bits == expected

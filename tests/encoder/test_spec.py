"""Tests for parsing specs and describing encoders without loading them."""

from __future__ import annotations

import re
import subprocess
import sys
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest
from edgecache.encoder import describe, spec
from edgecache.encoder.describe import describe_encoder
from edgecache.encoder.description import compute_fingerprint
from edgecache.encoder.spec import Kind, Spec
from edgecache.protocol.errors import InvalidValue

FILES = [("model.safetensors", sha256(b"weights").digest()), ("config.json", sha256(b"{}").digest())]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("edgecache/tiny", Spec(Kind.TINY)),
        ("hf:openai/clip-vit-base-patch32", Spec(Kind.HUGGINGFACE, "openai/clip-vit-base-patch32")),
        ("hf:org/name@refs/pr/15", Spec(Kind.HUGGINGFACE, "org/name@refs/pr/15")),
        ("hf:/models/a:b", Spec(Kind.HUGGINGFACE, "/models/a:b")),
        ("vit:models/m.safetensors", Spec(Kind.VIT, "models/m.safetensors")),
        ("onnx:models/m.onnx", Spec(Kind.ONNX, "models/m.onnx")),
        ("gguf:~/R&D/m.gguf?mmproj=~/R&D/p", Spec(Kind.GGUF, "/people/a/R&D/m.gguf", mmproj="/people/a/R&D/p")),
        ("gguf:m?max_tokens=64&name=a&mmproj=p", Spec(Kind.GGUF, "m", name="a", mmproj="p", max_tokens=64)),
        ("int8:./v2?name=shelf.toml", Spec(Kind.INT8, "./v2", name="shelf.toml")),
        ("hf:~/v2?name=shelf&output=pooled", Spec(Kind.HUGGINGFACE, "/people/a/v2", is_pooled=True, name="shelf")),
        ("int8:/a?b?output=projected&name=A_1", Spec(Kind.INT8, "/a?b", is_projected=True, name="A_1")),
        ("onnx:~/m.onnx?name=shelf", Spec(Kind.ONNX, "/people/a/m.onnx", name="shelf")),
        ("onnx:m.onnx?download=true", Spec(Kind.ONNX, "m.onnx?download=true")),
        ("~/fast.toml", Spec(Kind.PROFILE, "/people/a/fast.toml")),
        ("module:my.encoders:make", Spec(Kind.MODULE, "my.encoders:make")),
    ],
)
def test_every_spec_kind_parses(text: str, expected: Spec, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/people/a")
    assert Spec.parse(text) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        *((f"int8:./a?name={name}", "1 to 128 ASCII") for name in ("", "..", "a/b", "a@2", "货架", "a\n", "x" * 129)),
        ("int8:current?name=shelf", "no such directory"),
        *((f"{model}?name=a", "only for a local") for model in ("dinov2-small", "hf:org/a", "a.toml", "module:a:b")),
        ("int8:./a?output=pooled?name=a", "join the options with &"),
        ("int8:./a?name=a&name=b", "one name="),
        ("int8:./a?name=a&size=2", "the suffix must be"),
        ("onnx:a.onnx?name=a&output=pooled", "only for hf: and int8:"),
    ],
)
def test_unusable_name_is_refused(text: str, message: str) -> None:
    with pytest.raises(InvalidValue, match=message):
        Spec.parse(text)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "tiny",
        "edgecache/large",
        "hf:",
        "module:",
        "module:path",
        "module::make",
        "onnx:",
        "tensorrt:m.plan",
        "hf:a\r\nb",
        "hf:\0",
    ],
)
def test_invalid_spec_error_lists_valid_forms(text: str) -> None:
    with pytest.raises(
        InvalidValue, match="expected dinov2-small, siglip-base, siglip2-base, edgecache/tiny, hf:"
    ) as exc_info:
        describe_encoder(text)
    assert str(exc_info.value).isprintable()


@pytest.mark.parametrize(
    ("text", "suggestion"),
    [
        ("facebook/dinov2-small", "int8:facebook/dinov2-small, or hf:facebook/dinov2-small for float32"),
        (
            "https://huggingface.co/facebook/dinov2-small",
            "int8:facebook/dinov2-small, or hf:facebook/dinov2-small for float32",
        ),
        ("models/m.onnx", "onnx:models/m.onnx"),
        ("student.safetensors", "vit:student.safetensors"),
        ("edgecache/tyni", "edgecache/tiny"),
    ],
)
def test_missing_prefix_error_suggests_spec(text: str, suggestion: str) -> None:
    with pytest.raises(InvalidValue, match=re.escape(f"; did you mean {suggestion}?")):
        describe_encoder(text)


def test_tiny_is_described_without_torch_or_pillow() -> None:
    script = (
        "import sys; from edgecache.encoder.describe import describe_encoder;"
        "from edgecache.encoder.worker.worker import EncoderWorker;"
        "known = EncoderWorker('edgecache/tiny').known; assert known == describe_encoder('edgecache/tiny');"
        "print(known.identity, known.shape, len(known.identity.fingerprint), *{'torch', 'PIL'} & set(sys.modules))"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert result.stdout == "edgecache/tiny@1 (64, 192) 32\n"


def test_other_encoders_are_unknown_until_they_are_loaded() -> None:
    assert describe_encoder("hf:some/model") is None
    assert describe_encoder("module:some.path:factory") is None


@pytest.mark.parametrize("text", ["onnx:gone.onnx", "vit:gone.safetensors", "hf:./gone", "hf:/gone", "gone.toml"])
def test_missing_file_is_rejected(text: str) -> None:
    with pytest.raises(InvalidValue, match=r"gone.*: no such file or directory|gone\.toml: No such file or directory"):
        describe_encoder(text)


def test_missing_bundled_weights_are_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(describe, "TINY_WEIGHTS", tmp_path / "gone.safetensors")
    with pytest.raises(InvalidValue, match=r"gone\.safetensors"):
        describe_encoder("edgecache/tiny")


def test_the_identity_changes_with_the_weights(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    before = describe_encoder("edgecache/tiny")
    assert before is not None
    weights = bytearray(spec.TINY_WEIGHTS.read_bytes())
    weights[-1] ^= 1
    (tmp_path / "other.safetensors").write_bytes(weights)
    monkeypatch.setattr(describe, "TINY_WEIGHTS", tmp_path / "other.safetensors")
    after = describe_encoder("edgecache/tiny")
    assert after is not None
    assert after.identity.digest != before.identity.digest
    assert str(after.identity) == str(before.identity)


def test_every_input_affects_fingerprint() -> None:
    preprocessing = spec.TINY_PREPROCESSING
    fingerprints = [
        compute_fingerprint(FILES, preprocessing, (64, 192)),
        compute_fingerprint(FILES[:1], preprocessing, (64, 192)),
        compute_fingerprint([("other.safetensors", FILES[0][1]), FILES[1]], preprocessing, (64, 192)),
        compute_fingerprint([("model.safetensors", sha256(b"others").digest()), FILES[1]], preprocessing, (64, 192)),
        compute_fingerprint(FILES, replace(preprocessing, shorter_side=36), (64, 192)),
        compute_fingerprint(FILES, preprocessing, (192, 64)),
    ]
    assert len(set(fingerprints)) == len(fingerprints)


def test_a_change_in_decoding_changes_the_identity(monkeypatch: pytest.MonkeyPatch) -> None:
    before = compute_fingerprint(FILES, spec.TINY_PREPROCESSING, (64, 192))
    monkeypatch.setattr("edgecache.encoder.images.preprocessing.DECODING_REVISION", 1_000)
    assert compute_fingerprint(FILES, spec.TINY_PREPROCESSING, (64, 192)) != before


@pytest.mark.parametrize(("kind", "path"), [("onnx:", "9\u202fAM.onnx"), ("", "写真\u3000a.toml")])
def test_path_may_have_a_unicode_space(kind: str, path: str) -> None:
    assert Spec.parse(kind + path).source == path


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("gguf:m.gguf", "one tower, in quotes"),
        ("gguf:?mmproj=p", "one tower, in quotes"),
        ("gguf:m?mmproj=", "one tower, in quotes"),
        ("gguf:m?mmproj=p&mmproj=q", "one tower, in quotes"),
        ("gguf:m?mmproj=p&max_tokens=0", "from 1 to 16384"),
        ("gguf:m?mmproj=p&max_tokens=16385", "from 1 to 16384"),
        ("gguf:m?mmproj=p&max_tokens=1k", "from 1 to 16384"),
        ("models/m.gguf", "did you mean 'gguf:models/m.gguf?mmproj=FILE'"),
        ("m.gguf?mmproj=p", "did you mean 'gguf:m.gguf?mmproj=p'"),
    ],
)
def test_malformed_gguf_spec_shows_the_right_form(text, remedy):
    with pytest.raises(InvalidValue, match=re.escape(remedy)):
        Spec.parse(text)


def test_missing_tower_is_named_without_loading_llama_cpp(tmp_path):
    (tmp_path / "m.gguf").touch()
    with pytest.raises(InvalidValue, match=r"tower\.gguf: no such file"):
        describe_encoder(f"gguf:{tmp_path}/m.gguf?mmproj={tmp_path}/tower.gguf")

"""Tests for profile serialization, identity and validation."""

from __future__ import annotations

import io
from dataclasses import replace
from pathlib import Path

import msgspec
import numpy as np
import pytest
from edgecache.encoder.describe import describe_encoder
from edgecache.encoder.load import load
from edgecache.encoder.models import tiny
from edgecache.encoder.models.vit import VisionTransformer
from edgecache.encoder.runtimes import Array, Runtime, processor
from edgecache.encoder.shortcuts import profile as profiles
from edgecache.encoder.shortcuts.build import build
from edgecache.encoder.shortcuts.options import Options, Precision
from edgecache.encoder.shortcuts.profile import Baseline, Profile
from edgecache.encoder.shortcuts.shortcuts import Shortcuts
from edgecache.encoder.spec import TINY_PREPROCESSING
from edgecache.encoder.worker.worker import EncoderWorker
from edgecache.protocol.errors import InvalidValue
from PIL import Image

from tests.encoder.small_vit import DIM, make_small_vit

BASELINE = tiny.load()
ORIGIN = Baseline("edgecache/tiny", "edgecache/tiny", "1", BASELINE.identity.fingerprint.hex())
EXIT_OPTIONS = Options(
    Runtime.ONNX, Precision.INT8, Shortcuts(merge=4, is_bridged=True), exits=(1,), exit_sureness=(0.1234567890123,)
)


def write_profile(directory: Path, model: VisionTransformer, options: Options, images: Array) -> Path:
    built = build(model, options, images)
    shape = (64, model.shape.dim)
    profile = Profile(profiles.FORMAT, ORIGIN, shape, TINY_PREPROCESSING, built.options, measured={"ms": 1.5})
    profiles.write(directory / "fast.toml", profile, built.files)
    return directory / "fast.toml"


def make_png() -> bytes:
    file = io.BytesIO()
    Image.fromarray(np.random.default_rng(0).integers(0, 256, (40, 60, 3), dtype=np.uint8)).save(file, "PNG")
    return file.getvalue()


@pytest.fixture(scope="module")
def exit_profile(tmp_path_factory: pytest.TempPathFactory, sample_images: Array) -> Path:
    return write_profile(tmp_path_factory.mktemp("profile"), make_small_vit(depth=2), EXIT_OPTIONS, sample_images)


def test_profile_round_trip(exit_profile: Path) -> None:
    profile = profiles.read(exit_profile)
    assert profile.options == EXIT_OPTIONS
    assert profile.preprocessing == TINY_PREPROCESSING
    assert profile.measured == {"ms": 1.5}
    assert set(profiles.read_graphs(profile, exit_profile)) == {"stage0", "leave0", "stage1"}


async def test_worker_runs_profile_with_distinct_identity(exit_profile: Path) -> None:
    worker = EncoderWorker(str(exit_profile), threads=1)
    description = worker.known  # Available before the model is loaded.
    try:
        features = await worker.encode(make_png())
    finally:
        await worker.close()
    assert features.shape == (64, DIM)
    assert description is not None
    assert description == describe_encoder(str(exit_profile))
    assert description.identity.name == "edgecache/tiny"
    assert description.identity.version.startswith("1+")
    assert description.identity.digest != BASELINE.identity.digest


def test_every_option_and_every_graph_is_in_the_identity(exit_profile: Path) -> None:
    profile = profiles.read(exit_profile)
    change = msgspec.structs.replace
    others = [
        profile,
        change(profile, options=replace(EXIT_OPTIONS, exit_sureness=(0.2,))),
        change(profile, options=replace(EXIT_OPTIONS, runtime=Runtime.ONNX, precision=Precision.INT8_STATIC)),
        change(profile, options=replace(EXIT_OPTIONS, shortcuts=Shortcuts(merge=5, is_bridged=True))),
        change(profile, graphs=(change(profile.graphs[0], sha256="0" * 64), profile.graphs[1])),
        change(profile, encoder=change(ORIGIN, fingerprint="0" * 64)),
        change(profile, preprocessing=replace(TINY_PREPROCESSING, shorter_side=36)),
    ]
    assert len({other.description.identity.digest for other in others}) == len(others)
    assert len({other.description.identity.version for other in others}) == len(others)
    measured = change(profile, measured={"ms": 9.9})
    assert measured.description == profile.description  # New measurements do not change the features.


def test_torch_profile_uses_baseline_weights(
    tmp_path: Path, tiny_model: VisionTransformer, sample_images: Array
) -> None:
    path = write_profile(tmp_path, tiny_model, Options(shortcuts=Shortcuts(merge=4)), sample_images)
    (features,) = load(str(path)).encode_batch([make_png()])
    (baseline,) = BASELINE.encode_batch([make_png()])
    assert isinstance(features, np.ndarray)
    assert isinstance(baseline, np.ndarray)
    assert 1e-3 < np.abs(features - baseline).max() < 5
    text = path.read_text().replace(ORIGIN.fingerprint, "0" * 64)
    path.write_text(text)
    with pytest.raises(InvalidValue, match="with different weights than edgecache/tiny has here"):
        load(str(path))


def test_a_torch_profile_cannot_hold_fitted_weights(
    tmp_path: Path, tiny_model: VisionTransformer, sample_images: Array
) -> None:
    path = write_profile(tmp_path, tiny_model, Options(shortcuts=Shortcuts(is_bridged=True)), sample_images)
    with pytest.raises(InvalidValue, match="cannot store fitted weights"):
        load(str(path))


def copy_with_edit(path: Path, directory: Path, before: str, after: str) -> Path:
    for graph in path.parent.glob("*.onnx"):
        (directory / graph.name).write_bytes(graph.read_bytes())
    text = path.read_text()
    assert before in text
    (directory / path.name).write_text(text.replace(before, after, 1))
    return directory / path.name


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ("format = 1", "format = 2", "has format 2, this edgecache reads 1"),
        ("fast.stage0.onnx", "../fast.stage0.onnx", "expected a file beside it"),
        ("fast.stage0.onnx", "gone.onnx", r"gone\.onnx cannot be read"),
        ('runtime = "onnx"', 'runtime = "tensorrt"', "tensorrt"),
        ('precision = "int8"', 'precision = "bfloat16"', "onnx in bfloat16"),
        ('sha256 = "', 'sha256 = "0', r"expected 0"),
        (ORIGIN.fingerprint, "xyz", "fingerprint is invalid"),
        ("merge = 4", 'merge = "many"', "merge"),
        ('name = "stage1"', 'name = "stage7"', "need a graph 'stage1'"),
        ('name = "leave0"', 'name = "former"', "need a graph 'leave0'"),  # The layout of older profiles.
    ],
)
def test_invalid_profile_is_rejected(before: str, after: str, message: str, exit_profile: Path, tmp_path: Path) -> None:
    with pytest.raises(InvalidValue, match=message):
        load(str(copy_with_edit(exit_profile, tmp_path, before, after)))


def test_a_graph_that_was_replaced_is_refused(exit_profile: Path, tmp_path: Path) -> None:
    path = copy_with_edit(exit_profile, tmp_path, "format = 1", "format = 1")
    (tmp_path / "fast.stage0.onnx").write_bytes(b"another")
    with pytest.raises(InvalidValue, match=r"graph fast\.stage0\.onnx has SHA-256"):
        load(str(path))


def test_non_profile_file_is_rejected(tmp_path: Path) -> None:
    for content in (b"garbage", b"\xff\xfe", b"format = 1", b"\0" * 2_000_000):
        (tmp_path / "p.toml").write_bytes(content)
        with pytest.raises(InvalidValue, match=r"profile .*p\.toml"):
            describe_encoder(str(tmp_path / "p.toml"))
    with pytest.raises(InvalidValue, match=r"gone\.toml"):
        describe_encoder(str(tmp_path / "gone.toml"))


def test_only_a_verified_unedited_profile_has_the_baseline_identity(tmp_path: Path) -> None:
    path, older = tmp_path / "fast.toml", Profile(profiles.FORMAT, ORIGIN, (64, 192), TINY_PREPROCESSING, Options())
    assert older.description.identity.version == "1+9d21ac6e"  # As in earlier releases.
    profiles.write(path, older, {}, is_lossless=True)
    assert load(str(path)).identity == BASELINE.identity
    text = path.read_text()
    for before, after in (("merge = 0", "merge = 2"), ("shorter_side = 32", "shorter_side = 36")):
        path.write_text(text.replace(before, after))
        assert load(str(path)).identity != BASELINE.identity


@pytest.mark.parametrize(
    ("options", "depends_on_cpu"),
    [
        (Options(Runtime.ONNX, Precision.INT8), False),
        (Options(Runtime.OPENVINO), False),
        (Options(Runtime.OPENVINO, Precision.INT8_STATIC), True),
        (Options(Runtime.OPENVINO, Precision.BFLOAT16), True),
    ],
)
def test_identity_covers_the_cpu_where_features_depend_on_it(
    options: Options, depends_on_cpu: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processor, "CPUINFO", tmp_path / "cpuinfo")
    older = Profile(profiles.FORMAT, ORIGIN, (64, 192), TINY_PREPROCESSING, options, measured={"device": "A, 2 cores"})
    newer = profiles.write(tmp_path / "fast.toml", older, {})

    def fingerprint(profile: Profile, name: str, flags: str) -> bytes:
        processor.CPUINFO.write_text(f"model name\t: {name}\nflags\t: {flags}\n")
        return profile.description.identity.fingerprint

    assert fingerprint(older, "A", "avx2") == older.content_digest
    assert fingerprint(newer, "A", "avx2") == fingerprint(newer, "B", "sha_ni avx2")
    for profile in (older, newer):
        assert (fingerprint(profile, "A", "avx2") != fingerprint(profile, "C", "avx2 amx_bf16")) == depends_on_cpu

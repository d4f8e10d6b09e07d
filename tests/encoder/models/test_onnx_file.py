"""Tests for `onnx:FILE` encoders."""

from __future__ import annotations

import io
import json
import subprocess
import sys
from pathlib import Path

import msgspec
import numpy as np
import pytest
import torch
from edgecache.encoder.images.decoding import decode_image
from edgecache.encoder.images.preprocessing import preprocess_image
from edgecache.encoder.load import load
from edgecache.encoder.models import onnx_file, tiny
from edgecache.encoder.models.onnx_file import METADATA_KEY, FileMetadata
from edgecache.encoder.shortcuts.export import export_onnx
from edgecache.encoder.spec import TINY_PREPROCESSING
from edgecache.encoder.worker.worker import EncoderWorker
from edgecache.protocol.errors import InvalidValue, UndecodableImage
from PIL import Image
from torch import Tensor, nn

METADATA = {METADATA_KEY: msgspec.json.encode(FileMetadata("edgecache/tiny", "1", TINY_PREPROCESSING)).decode()}
CONFIG = {
    "size": {"height": 16, "width": 16},
    "resample": 2,
    "image_mean": [0.5, 0.5, 0.5],
    "image_std": [0.5, 0.5, 0.5],
}


@pytest.fixture(scope="module")
def tiny_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("onnx") / "tiny.onnx"
    path.write_bytes(export_onnx(tiny.load().model, [torch.zeros(1, 3, 32, 32)], ["features"], METADATA))  # type: ignore[arg-type]
    return path


class Pooled(nn.Module):
    """Returns the mean color times a factor."""

    def __init__(self, factor: float = 1.0) -> None:
        super().__init__()
        self.factor = nn.Parameter(torch.tensor(factor))

    def forward(self, pixels: Tensor) -> Tensor:
        return self.factor * pixels.mean(dim=(2, 3))


def make_png() -> bytes:
    file = io.BytesIO()
    coarse = np.random.default_rng(0).integers(0, 256, (6, 6, 3), dtype=np.uint8)
    Image.fromarray(coarse).resize((60, 40), Image.Resampling.BICUBIC).save(file, "PNG")
    return file.getvalue()


@pytest.mark.slow
def test_features_match_original_model(tiny_file: Path) -> None:
    encoder = load(f"onnx:{tiny_file}")
    assert encoder.shape == (64, 192)
    features, error = encoder.encode_batch([make_png(), b"garbage"])
    (expected,) = tiny.load().encode_batch([make_png()])
    assert isinstance(features, np.ndarray)
    assert isinstance(expected, np.ndarray)
    assert isinstance(error, UndecodableImage)
    assert np.abs(features - expected).max() < 1e-4


def test_unsealed_export_keeps_its_own_identity(tiny_file: Path) -> None:
    identity, origin = load(f"onnx:{tiny_file}").identity, tiny.load().identity
    assert str(identity) == str(origin)
    assert identity.digest != origin.digest


async def test_runs_on_node_without_torch(tiny_file: Path) -> None:
    worker = EncoderWorker(f"onnx:{tiny_file}", threads=1)
    try:
        assert (await worker.encode(make_png())).shape == (64, 192)
    finally:
        await worker.close()


def test_inference_imports_neither_torch_nor_onnx(tiny_file: Path) -> None:
    script = (
        "import sys; sys.modules['torch'] = None; from edgecache.encoder.load import load;"
        f"encoder = load('onnx:{tiny_file}'); print(encoder.shape, 'onnx' in sys.modules)"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert result.stdout == "(64, 192) False\n"


def test_file_without_metadata_uses_adjacent_config(tmp_path: Path) -> None:
    (tmp_path / "onnx").mkdir()
    path = tmp_path / "onnx" / "their model.onnx"
    path.write_bytes(export_onnx(Pooled(), [torch.zeros(1, 3, 16, 16)], ["pooled"]))
    with pytest.raises(InvalidValue, match=r"their model\.onnx does not specify its preprocessing"):
        onnx_file.load(str(path), 1)
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(CONFIG))
    encoder = onnx_file.load(str(path), 1)
    assert encoder.shape == (1, 3)
    assert str(encoder.identity) == "onnx:their-model@local"
    assert encoder.preprocessing.height == 16
    (tmp_path / "preprocessor_config.json").unlink()
    (tmp_path / "processor_config.json").write_text(json.dumps({"image_processor": CONFIG}))
    assert onnx_file.load(str(path), 1).identity == encoder.identity


def test_convolutional_feature_map_becomes_tokens(tmp_path: Path) -> None:
    torch.manual_seed(0)
    model = nn.Conv2d(3, 5, kernel_size=4, stride=8)
    (tmp_path / "m.onnx").write_bytes(export_onnx(model, [torch.zeros(1, 3, 16, 32)], ["last_hidden_state"]))
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(CONFIG | {"size": {"height": 16, "width": 32}}))
    encoder = onnx_file.load(str(tmp_path / "m.onnx"), 1)
    assert encoder.shape == (2 * 4, 5)
    [features] = encoder.encode_batch([make_png()])
    pixels = preprocess_image(decode_image(make_png()), encoder.preprocessing)
    with torch.inference_mode():
        grid = model(torch.from_numpy(pixels)).numpy()  # (5, 2, 4)
    assert np.abs(features[5] - grid[:, 1, 1]).max() < 1e-5


def test_weights_and_preprocessing_change_identity(tmp_path: Path) -> None:
    digests = []
    for factor, mean in ((1.0, 0.5), (2.0, 0.5), (1.0, 0.4)):
        (tmp_path / "m.onnx").write_bytes(export_onnx(Pooled(factor), [torch.zeros(1, 3, 16, 16)], ["features"]))
        (tmp_path / "preprocessor_config.json").write_text(json.dumps(CONFIG | {"image_mean": [mean] * 3}))
        digests.append(onnx_file.load(str(tmp_path / "m.onnx"), 1).identity.digest)
    assert len(set(digests)) == 3


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"size": {"height": 8, "width": 8}}, r"shape \[1, 3, 16, 16\], expected \[1, 3, 8, 8\]"),
        ({"image_mean": None}, "image_mean|NoneType"),
        ({"size": 16}, ""),
        ({"size": {}}, "expected a height and width"),
        ({"resample": None}, "int"),
    ],
)
def test_incompatible_config_is_rejected(config: dict[str, object], message: str, tmp_path: Path) -> None:
    (tmp_path / "m.onnx").write_bytes(export_onnx(Pooled(), [torch.zeros(1, 3, 16, 16)], ["features"]))
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(CONFIG | config))
    if message:
        with pytest.raises(InvalidValue, match=message):
            onnx_file.load(str(tmp_path / "m.onnx"), 1)
    else:
        assert onnx_file.load(str(tmp_path / "m.onnx"), 1).shape == (1, 3)


def test_non_encoder_files_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidValue, match="cannot be read"):
        onnx_file.load(str(tmp_path / "gone.onnx"), 1)
    (tmp_path / "m.onnx").write_bytes(b"garbage")
    with pytest.raises(InvalidValue, match="7 bytes are not a self-contained ONNX model"):
        onnx_file.load(str(tmp_path / "m.onnx"), 1)
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(CONFIG))
    for weight in (float("nan"), float("inf")):
        (tmp_path / "m.onnx").write_bytes(export_onnx(Pooled(weight), [torch.zeros(1, 3, 16, 16)], ["features"]))
        with pytest.raises(InvalidValue, match=r"shape \(1, 1, 3\), not all of them finite"):
            onnx_file.load(str(tmp_path / "m.onnx"), 1)


@pytest.mark.parametrize(
    ("config", "resample", "shorter_side"),
    [
        ({"image_processor_type": "CLIPImageProcessor", "size": 20, "crop_size": 16}, 3, 20),
        (CONFIG | {"image_processor_type": "CLIPImageProcessor"}, 2, None),  # Its default crop would not fit.
        ({"size": 16, "image_mean": 0.5, "image_std": 0.5}, 2, None),  # Like the file of ViT-base.
    ],
)
def test_config_may_omit_the_defaults_of_its_class(config, resample, shorter_side, tmp_path: Path, caplog) -> None:
    (tmp_path / "m.onnx").write_bytes(export_onnx(Pooled(), [torch.zeros(1, 3, 16, 16)], ["features"]))
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(config))
    preprocessing = onnx_file.load(str(tmp_path / "m.onnx"), 1).preprocessing
    assert (preprocessing.resample, preprocessing.shorter_side) == (resample, shorter_side)
    assert ("bilinearly" in caplog.text) == ("image_processor_type" not in config)


class Classifier(nn.Module):
    def forward(self, pixels: Tensor) -> tuple[Tensor, Tensor]:
        return pixels.mean(dim=(2, 3)), pixels.mean(dim=1)


async def test_node_logs_the_cached_output_and_warns_of_the_others(tmp_path: Path, caplog) -> None:
    caplog.set_level("INFO", "edgecache")
    (tmp_path / "m.onnx").write_bytes(export_onnx(Classifier(), [torch.zeros(1, 3, 16, 16)], ["logits", "embedding"]))
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(CONFIG))
    worker = EncoderWorker(f"onnx:{tmp_path}/m.onnx", threads=1)
    try:
        await worker.encode(make_png())
    finally:
        await worker.close()
    assert "caching the output 'logits' as features of shape 1 × 3" in caplog.text
    assert [each.levelname for each in caplog.records if "outputs (logits, embedding)" in each.message] == ["WARNING"]


def test_named_file_has_the_identity_of_a_copy(tmp_path: Path) -> None:
    (tmp_path / "preprocessor_config.json").write_text(json.dumps(CONFIG))
    model = export_onnx(Pooled(), [torch.zeros(1, 3, 16, 16)], ["pooled"])
    for name in ("model.onnx", "shelf.v2.onnx"):
        (tmp_path / name).write_bytes(model)
    assert load(f"onnx:{tmp_path}/model.onnx?name=shelf.v2").identity == load(f"onnx:{tmp_path}/shelf.v2.onnx").identity


def test_export_keeps_its_name(tiny_file: Path) -> None:
    with pytest.raises(InvalidValue, match=r"named edgecache/tiny: remove \?name="):
        load(f"onnx:{tiny_file}?name=shelf")

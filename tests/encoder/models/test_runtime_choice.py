"""Tests for choosing between the native runtime and torch."""

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import numpy as np
import pytest
from edgecache.encoder.hub.model_files import get_cache_directory
from edgecache.encoder.load import load, load_reference
from edgecache.encoder.models import runtime_choice
from edgecache.encoder.models.agreement import compute_worst_cosine
from edgecache.encoder.models.runtime_trial import run_trial
from edgecache.encoder.native import kernels
from edgecache.protocol.errors import EncoderUnavailable
from edgecache.protocol.texts import wrap_text

from tests import forks
from tests.spies import isolate

from .helpers import photograph, saved, update_config, with_texts

pytestmark = pytest.mark.slow


class Trials:
    """Runs trials in this process and overrides their timing."""

    def __init__(self):
        self.count, self.overrides = 0, {"speedup": 1.5}

    def __call__(self, command, **options):
        self.count += 1
        *_, directory, output = command
        trial = msgspec.structs.replace(run_trial(Path(directory), output), **self.overrides)
        return subprocess.CompletedProcess(command, 0, msgspec.json.encode(trial).decode())


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    if not kernels.is_accelerated():
        pytest.skip("needs the C extension")


@pytest.fixture
def trials(monkeypatch):
    trials = isolate(monkeypatch, runtime_choice, "subprocess").run = Trials()
    return trials


@pytest.fixture
def spec(tmp_path):
    return f"hf:{saved('vit', tmp_path / 'vit')}"


@pytest.mark.parametrize("kind", ["clip", "siglip", "dinov2", "dinov2 with registers", "vit", "deit"])
def test_native_runtime_keeps_identity_and_features(kind, tmp_path, trials):
    directory = saved(kind, tmp_path / "model")
    update_config(directory, "preprocessor_config.json", image_std=[1, 1, 1])  # Integers, not floats.
    reference, files = load_reference(f"hf:{directory}"), [photograph()[1]]
    for encoder in (load(f"hf:{directory}"), load(f"hf:{directory}")):
        assert encoder.runtime.startswith("native")
        assert (encoder.identity, encoder.shape) == (reference.identity, reference.shape)
        assert compute_worst_cosine(*encoder.encode_batch(files), *reference.encode_batch(files)) >= 0.9999
    assert trials.count == 1


@pytest.mark.parametrize(
    ("kind", "output"),
    [(kind, "pooled") for kind in ("clip", "siglip", "dinov2", "deit", "vit")]
    + [("clip", "projected"), ("siglip", "projected")],
)
def test_variants_keep_their_identity_and_share_packed_weights(kind, output, tmp_path, trials):
    directory = (with_texts if output == "projected" else saved)(kind, tmp_path / "model")
    spec, files = f"hf:{directory}?output={output}", [photograph()[1]] + [wrap_text("a cat")] * (output == "projected")
    reference, encoder = load_reference(spec), load(spec)
    assert encoder.runtime.startswith("native")
    assert (encoder.identity, encoder.shape) == (reference.identity, reference.shape)
    assert encoder.preprocessing.side_min == reference.preprocessing.side_min
    for image in (photograph()[0], photograph()[0].resize((333, 517))):
        np.testing.assert_allclose(encoder.prepare_pixels(image), reference.prepare_pixels(image), atol=1e-6)
    for actual, expected in zip(encoder.encode_batch(files), reference.encode_batch(files), strict=True):
        np.testing.assert_allclose(actual, expected, atol=5e-3, strict=True)
    assert len(list(get_cache_directory().glob("*.vit"))) == 1 + (output == "projected")  # The text tower has its own.


@pytest.mark.parametrize(("setting", "output"), [("hidden_act", ""), ("pooler_act", "?output=pooled")])
def test_unimplemented_setting_falls_back_to_transformers_after_one_trial(setting, output, tmp_path, trials, caplog):
    update_config(saved("deit", tmp_path), "config.json", **{setting: "relu"})
    for _ in range(2):
        assert load(f"hf:{tmp_path}{output}").runtime == "transformers float32"
    assert trials.count == 1
    assert setting in caplog.text


def test_text_is_refused_after_the_weights_are_replaced(tmp_path, trials):
    directory = with_texts("siglip", tmp_path / "model")
    encoder = load(f"hf:{directory}?output=projected")
    os.utime(directory / "model.safetensors", (0, 0))
    with pytest.raises(EncoderUnavailable, match="changed while the model was in use"):
        encoder.encode_batch([wrap_text("a cat")])


def test_later_loads_do_not_import_torch(spec, trials):
    load(spec)
    script = f"import sys; from edgecache.encoder.load import load; load({spec!r}); assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", script], check=True)


@pytest.mark.parametrize(
    ("result", "reason"),
    [({"worst_cosine": 0.9998}, "0.99980"), ({"worst_cosine": None}, "not lossless"), ({"speedup": 0.8}, "0.80 times")],
)
def test_inaccurate_or_slow_runtime_falls_back_to_torch(result, reason, spec, trials, caplog):
    trials.overrides |= result
    assert load(spec).runtime == "torch float32"
    assert reason in caplog.text


def test_stalled_trial_falls_back_to_torch(spec, monkeypatch, caplog):
    monkeypatch.setattr(runtime_choice, "TRIAL_TIMEOUT_S", 0)
    assert load(spec).runtime == "torch float32"
    assert "did not finish" in caplog.text


def test_damaged_or_outdated_trial_is_repeated(spec, trials, tmp_path):
    identity = load(spec).identity
    (path,) = get_cache_directory().glob("*.trial")
    path.write_bytes(path.read_bytes().replace(b"0.5", b"0.4"))
    assert load(spec).identity == identity
    update_config(tmp_path / "vit", "preprocessor_config.json", resample=3)
    assert load(spec).identity == load_reference(spec).identity != identity
    assert trials.count == 3


def test_unwritable_cache_is_only_logged(spec, trials, tmp_path, caplog):
    (tmp_path / "cache").touch()
    assert load(spec).runtime.startswith("native")
    assert "the next start will compare the runtimes again" in caplog.text


def test_trial_runs_in_a_subprocess(spec, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "executable", forks.TORCH.python)
    assert runtime_choice._run_trial(tmp_path / "vit").worst_cosine >= 0.9999

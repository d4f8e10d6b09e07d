"""Tests for the vLLM connector, with a fake scheduler and worker."""

from __future__ import annotations

import copy
import importlib
import json
import pickle
import shutil
import sys
import time
from enum import Enum
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest
import torch
from edgecache import InvalidValue
from huggingface_hub import constants, snapshot_download
from safetensors.torch import save_file

from tests.encoder.small_hub import serving, use_hub
from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.tiny_vlms import tiny

WIDTH, TOKENS = 8, 4
MANAGER = "vllm.v1.core.encoder_cache_manager"


class Role(Enum):
    SCHEDULER = 0
    WORKER = 1


class Metadata:
    pass


class Base:
    """The members that vLLM's `ECConnectorBase` implements itself."""

    def __init__(self, vllm_config, role) -> None:
        self._vllm_config = vllm_config
        self.is_producer = self.is_consumer = True

    def ensure_cache_available(self, request, num_computed_tokens) -> bool:
        return True

    def bind_connector_metadata(self, metadata) -> None:
        self._metadata = metadata

    def _get_connector_metadata(self):
        return self._metadata


@pytest.fixture
def vllm(monkeypatch):
    """Install a fake vLLM 0.32 and make the connector import it afresh."""
    base_module = "vllm.distributed.ec_transfer.ec_connector.base"
    names = [base_module.rsplit(".", up)[0] for up in range(4, -1, -1)]
    modules = {name: ModuleType(name) for name in [*names[:-1], base_module, "vllm.platforms", MANAGER]}
    modules[MANAGER].EncoderCacheManager = type("EncoderCacheManager", (), {"reset": lambda self: None})
    modules["vllm"].__version__ = "0.32.0"
    modules["vllm.platforms"].current_platform = SimpleNamespace(device_type="cpu")
    vars(modules[base_module]).update(ECConnectorBase=Base, ECConnectorMetadata=Metadata, ECConnectorRole=Role)
    for name, module in modules.items():
        monkeypatch.setitem(sys.modules, name, module)
    for name in ("edgecache.vllm_connector", "edgecache.integrations.engines.vllm_connector"):
        monkeypatch.delitem(sys.modules, name, raising=False)
    yield modules
    for name in ("edgecache.vllm_connector", "edgecache.integrations.engines.vllm_connector"):
        sys.modules.pop(name, None)


@pytest.fixture(scope="module")
def vlm():
    return tiny("llava")


@pytest.fixture
def model(vlm, tmp_path):
    """Write a model's weights to a directory and return its vLLM model config."""
    save_file(vlm.state_dict(), tmp_path / "model.safetensors")
    return SimpleNamespace(
        model=str(tmp_path), hf_config=copy.deepcopy(vlm.config), dtype=torch.bfloat16, quantization=None, revision=None
    )


def image_feature(seed: int, name: str = "", modality: str = "image", lora: str = ""):
    """Return an item of a request's `mm_features`. vLLM's identifier for it is arbitrary."""
    pixels = torch.randn(3, 4, 4, generator=torch.Generator().manual_seed(seed))
    name = name or f"picture {seed}"
    position = SimpleNamespace(offset=1, length=TOKENS, get_num_embeds=lambda: TOKENS)
    data = SimpleNamespace(get_data=lambda: {"pixel_values": pixels})
    return SimpleNamespace(modality=modality, identifier=lora + name, mm_hash=name, data=data, mm_position=position)


class Engine:
    """Calls the connector in the same order as vLLM's scheduler and worker."""

    def __init__(self, model, client, monkeypatch, download_dir=None, **extra) -> None:
        connector = importlib.import_module("edgecache.vllm_connector").EdgecacheConnector
        monkeypatch.setattr(sys.modules[connector.__module__], "SyncClient", lambda **_: client)
        config = SimpleNamespace(
            model_config=model,
            load_config=SimpleNamespace(load_format="auto", download_dir=download_dir),
            parallel_config=SimpleNamespace(rank=0),
            ec_transfer_config=SimpleNamespace(ec_connector_extra_config=extra, mm_encoder_output_widths={}),
        )
        self.scheduler, self.worker = (connector(config, role) for role in Role)
        self.cache: dict[str, torch.Tensor] = {}
        self.deferred_s = 0.0

    def serve(self, *features) -> int:
        """Serve a request and return the number of images that were encoded."""
        request = SimpleNamespace(mm_features=list(features))
        started = time.monotonic()
        while not self.scheduler.ensure_cache_available(request, 0):
            time.sleep(0.001)
        self.deferred_s = time.monotonic() - started
        encode = []
        for index, feature in enumerate(features):
            if feature.identifier not in self.cache:
                encode += [] if self.scheduler.has_cache_item(feature.identifier) else [feature]
                self.scheduler.update_state_after_alloc(request, index)
        step = self.scheduler.build_connector_meta(SimpleNamespace(free_encoder_mm_hashes=[]))
        self.worker.bind_connector_metadata(pickle.loads(pickle.dumps(step)))  # noqa: S301
        self.worker.start_load_caches(self.cache)
        for feature in encode:
            values = feature.data.get_data()["pixel_values"].sum() * torch.ones(TOKENS, WIDTH)
            self.cache[feature.identifier] = values.bfloat16()
            self.worker.save_caches(self.cache, feature.identifier)
        assert self.cache.keys() >= {feature.identifier for feature in features}  # Otherwise vLLM exits.
        assert self.scheduler.request_finished(request) == (False, None)
        settled()
        return len(encode)


def test_second_engine_reuses_features_from_the_first(vllm, model, monkeypatch) -> None:
    client = FakeClient()
    first, second = Engine(model, client, monkeypatch), Engine(model, client, monkeypatch)
    assert first.serve(image_feature(1), image_feature(2)) == 2
    assert first.serve(image_feature(1)) == 0  # from vLLM's own cache
    assert second.serve(image_feature(1, "as it came over HTTP"), image_feature(2), image_feature(3)) == 1
    assert torch.equal(second.cache["as it came over HTTP"], first.cache["picture 1"])


def test_different_weights_do_not_share_features(vllm, model, monkeypatch) -> None:
    client = FakeClient()
    assert Engine(model, client, monkeypatch).serve(image_feature(1)) == 1
    save_file(tiny("llava", seed=8).state_dict(), f"{model.model}/model.safetensors")
    assert Engine(model, client, monkeypatch).serve(image_feature(1)) == 1


@pytest.mark.parametrize(
    ("change", "encodes"),
    [
        (lambda model: Path(model.model, "preprocessor_config.json").write_text('{"image_mean": 0}'), 1),
        (lambda model: Path(model.model, "modeling.py").write_text("scale = 2"), 1),
        (lambda model: setattr(model, "hf_image_processor_config", {"image_std": 2}), 1),
        (lambda model: setattr(model, "quantization_config", {"ignore": ["visual"]}), 1),
        (lambda model: setattr(model, "quantization_config", object()), 1),
        (lambda model: setattr(model, "multimodal_config", SimpleNamespace(mm_device_do_normalize=True)), 1),
        (lambda model: setattr(model.hf_config.text_config, "rms_norm_eps", 0.5), 1),
        (lambda model: setattr(model, "multimodal_config", SimpleNamespace(mm_processor_cache_gb=1)), 0),
        (lambda model: setattr(model.hf_config, "name_or_path", "elsewhere"), 0),
    ],
)
def test_settings_that_affect_features_are_in_the_key(vllm, model, monkeypatch, change, encodes) -> None:
    client = FakeClient()
    Engine(model, client, monkeypatch).serve(image_feature(1))
    change(model)
    assert Engine(model, client, monkeypatch).serve(image_feature(1)) == encodes


def image_feature_with(name: str, **inputs):
    feature = image_feature(1, name)
    data = feature.data.get_data() | inputs
    feature.data.get_data = lambda: data
    return feature


def test_nested_tensors_are_hashed_in_full(vllm, model, monkeypatch) -> None:
    client, blank, written = FakeClient(), torch.ones(99, 99), torch.ones(99, 99)
    written[50, 50] = 0
    assert str([blank]) == str([written])
    for page, encodes in ((blank, 1), (written, 1), (blank, 0)):
        assert Engine(model, client, monkeypatch).serve(image_feature_with("page", slices=[page])) == encodes


def test_unknown_input_bypasses_the_cache_with_one_warning(vllm, model, monkeypatch, caplog) -> None:
    client = FakeClient()
    assert Engine(model, client, monkeypatch).serve(image_feature_with("odd", extra=object())) == 1
    assert not client.stored
    assert caplog.text.count("cannot hash a value of type object") == 1


def test_sharing_stops_when_vllm_resets_its_encoder_cache(vllm, model, monkeypatch) -> None:
    client = FakeClient()
    Engine(model, client, monkeypatch).serve(image_feature(1))
    engine = Engine(model, client, monkeypatch)
    engine.scheduler.ensure_cache_available(SimpleNamespace(mm_features=[image_feature(1)]), 0)
    vllm[MANAGER].EncoderCacheManager().reset()
    assert engine.serve(image_feature(1), image_feature(2)) == 2
    assert len(client.stored) == 1


def test_features_of_the_wrong_shape_are_a_miss(vllm, model, monkeypatch) -> None:
    client = FakeClient()
    Engine(model, client, monkeypatch).serve(image_feature(1))
    [key] = client.stored
    client.put(key[0], torch.ones(TOKENS + 1, WIDTH), encoder=key[1], version=key[2], exact=True, note={})
    assert Engine(model, client, monkeypatch).serve(image_feature(1)) == 1


@pytest.mark.slow
def test_slow_or_dead_node_times_out_relative_to_encoding_time(vllm, model, monkeypatch) -> None:
    client = FakeClient()
    engine = Engine(model, client, monkeypatch)
    engine.serve(image_feature(1))
    engine.serve(image_feature(2))  # The connector has now measured the encoding time, which is negligible here.
    client.response_s = 1.0
    assert engine.serve(image_feature(3)) == 1
    assert engine.deferred_s < 0.5
    client.response_s, client.fails_after = 0.0, 0
    assert engine.serve(image_feature(4)) == 1
    assert engine.serve(image_feature(5)) == 1


@pytest.mark.parametrize("feature", [image_feature(1, modality="video"), image_feature(1, lora="an adapter:")])
def test_videos_and_adapters_bypass_the_cache(vllm, model, monkeypatch, feature) -> None:
    client = FakeClient()
    assert Engine(model, client, monkeypatch).serve(feature) == 1
    assert not client.stored


def test_shared_memory_handle_bypasses_the_cache(vllm, model, monkeypatch) -> None:
    client, feature = FakeClient(), image_feature(1)
    engine = Engine(model, client, monkeypatch)
    feature.data.get_data = lambda: {"address": torch.zeros(1), "monotonic_id": torch.zeros(1)}
    assert engine.scheduler.ensure_cache_available(SimpleNamespace(mm_features=[feature]), 0)
    assert not client.gets


@pytest.fixture
def download(model, tmp_path, monkeypatch):
    """Publish `model` as org/vlm, and return a function that downloads it as vLLM does, skipping a figure."""
    commits = {"main": "1" * 40, "other-code": "2" * 40}
    for name, commit in commits.items():
        (folder := tmp_path / "hub/org/vlm" / commit).mkdir(parents=True)
        shutil.copy(tmp_path / "model.safetensors", folder)
        (folder / "modeling.py").write_text(name)
        (folder / "figure.png").write_text("never downloaded")
    (tmp_path / "modeling.py").write_text("main")
    (tmp_path / "hub/org/vlm/refs.json").write_text(json.dumps(commits))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))

    def download(revision, download_dir):
        with serving(tmp_path / "hub") as url:
            use_hub(url, monkeypatch)
            snapshot_download("org/vlm", revision=revision, allow_patterns="*.py")
            snapshot_download("org/vlm", revision=revision, allow_patterns="*.safetensors", cache_dir=download_dir)
        model.model, model.revision = "org/vlm", revision

    return download


@pytest.mark.parametrize("has_download_dir", [False, True])
def test_partial_hub_snapshot_shares_with_its_directory(vllm, model, download, has_download_dir, tmp_path, monkeypatch):
    client, download_dir = FakeClient(), str(tmp_path / "weights") if has_download_dir else None
    assert Engine(model, client, monkeypatch).serve(image_feature(1)) == 1
    for revision, encodes in ((None, 0), ("1" * 40, 0), ("other-code", 1), ("other-code", 0)):
        download(revision, download_dir)
        assert Engine(model, client, monkeypatch, download_dir).serve(image_feature(1)) == encodes


def test_model_from_modelscope_is_not_identified_by_the_hub_cache(vllm, model, download, monkeypatch, caplog) -> None:
    download(None, None)
    monkeypatch.setenv("VLLM_USE_MODELSCOPE", "True")
    assert Engine(model, client := FakeClient(), monkeypatch).serve(image_feature(1)) == 1
    assert not client.stored
    assert "comes from ModelScope" in caplog.text


def test_model_without_files_bypasses_the_cache(vllm, model, monkeypatch, caplog) -> None:
    model.model = "nobody/nothing"
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    assert Engine(model, FakeClient(), monkeypatch).serve(image_feature(1)) == 1
    assert "the vision tower runs for every image: the files of nobody/nothing" in caplog.text


def test_unsupported_vllm_and_unknown_options_are_rejected(vllm, model, monkeypatch) -> None:
    with pytest.raises(InvalidValue, match="ec_connector_extra_config 'port': expected one of cluster_key, exact"):
        Engine(model, FakeClient(), monkeypatch, port=1)
    monkeypatch.delattr(Base, "ensure_cache_available")
    vllm["vllm"].__version__ = "0.16.0"
    sys.modules.pop("edgecache.vllm_connector")
    sys.modules.pop("edgecache.integrations.engines.vllm_connector")
    with pytest.raises(ImportError, match=r"needs vLLM 0\.24 or later; this is 0\.16\.0"):
        importlib.import_module("edgecache.vllm_connector")

"""Tests for loading Hub models online, offline and from a partial cache."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

transformers: Any = pytest.importorskip("transformers")

from edgecache.encoder.hub import retries as hub_retries  # noqa: E402
from edgecache.encoder.hub.download_progress import report_downloads  # noqa: E402
from edgecache.encoder.load import load  # noqa: E402
from edgecache.encoder.models import huggingface  # noqa: E402
from edgecache.encoder.workbench import cli  # noqa: E402
from edgecache.protocol.errors import EncoderUnavailable, InvalidValue  # noqa: E402
from huggingface_hub import constants  # noqa: E402

from tests.encoder.small_hub import Link, serving, use_hub  # noqa: E402

OLD, NEW, CONVERTED = "0" * 39 + "1", "0" * 39 + "2", "0" * 39 + "3"
SMALL = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}


@pytest.fixture(scope="module")
def vit(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A sharded model saved by transformers."""
    torch.manual_seed(0)
    directory = tmp_path_factory.mktemp("models") / "vit"
    transformers.ViTModel(transformers.ViTConfig(**SMALL, image_size=32)).save_pretrained(
        directory, max_shard_size="20KB"
    )
    transformers.ViTImageProcessor(size={"height": 32, "width": 32}).save_pretrained(directory)
    assert len(list(directory.glob("*.safetensors"))) > 1
    return directory


@pytest.fixture
def hub(tmp_path: Path, vit: Path) -> Path:
    """A hub with one model whose main branch has advanced, and one with safetensors only in a pull request."""
    shutil.copytree(vit, tmp_path / "hub/org/vit" / OLD)
    newer = shutil.copytree(vit, tmp_path / "hub/org/vit" / NEW)
    (newer / "config.json").write_text((newer / "config.json").read_text() + "\n")
    (tmp_path / "hub/org/vit/refs.json").write_text(json.dumps({"main": NEW, "v1": OLD}))

    pickled = shutil.copytree(vit, tmp_path / "hub/org/pickled" / OLD, ignore=shutil.ignore_patterns("*.safetensors*"))
    for name in ("pytorch_model.bin", "tf_model.h5"):
        (pickled / name).write_text("never read")
    shutil.copytree(vit, tmp_path / "hub/org/pickled" / CONVERTED)
    (tmp_path / "hub/org/pickled/refs.json").write_text(json.dumps({"main": OLD, "refs/pr/15": CONVERTED}))
    return tmp_path / "hub"


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    return tmp_path / "cache"


@pytest.fixture
def online(hub: Path, cache: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Link]:
    monkeypatch.setattr(hub_retries, "RETRY_DELAYS_S", (0,))
    with serving(hub, link := Link()) as url:
        use_hub(url, monkeypatch)
        yield link


def add_to_cache(cache: Path, model: Path, commit: str, ref: str = "main") -> Path:
    """Copy `model` into the cache, in the layout that the hub client uses."""
    repository = cache / "models--org--vit"
    (repository / "refs" / ref).parent.mkdir(parents=True, exist_ok=True)
    (repository / "refs" / ref).write_text(commit)
    return Path(shutil.copytree(model, repository / "snapshots" / commit))


@pytest.mark.usefixtures("online")
@pytest.mark.parametrize(
    ("source", "commit"),
    [
        ("org/vit", NEW),
        ("org/vit@v1", OLD),
        (f"org/vit@{OLD}", OLD),
        ("org/pickled@refs/pr/15", CONVERTED),
    ],
)
def test_a_model_is_loaded_at_the_given_revision(source: str, commit: str) -> None:
    name, _, _ = source.partition("@")
    identity = huggingface.load(source).identity
    assert (identity.name, identity.version) == (f"hf:{name}", commit)


@pytest.mark.usefixtures("online")
@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("org/pickled", r"main has pytorch_model\.bin, tf_model\.h5, expected safetensors.*hf:org/pickled@refs/pr/N"),
        ("org/vit@v9", "org/vit has no branch, tag or commit 'v9'"),
        ("org/vit@", "expected a branch, tag or commit after the @"),
        ("org/none", "no such model on the hub"),
    ],
)
def test_error_names_missing_hub_model(source: str, message: str) -> None:
    with pytest.raises(InvalidValue, match=message):
        huggingface.load(source)


@pytest.mark.parametrize("kind", ["hf", "int8"])
@pytest.mark.parametrize("names", [["0_CLIPModel"], ["checkpoint-500", "checkpoint-900"]])
def test_models_in_subdirectories_are_named_but_not_chosen(kind, names, vit, tmp_path):
    for name in names:
        shutil.copytree(vit, tmp_path / name)
    (tmp_path / "runs").mkdir()
    (tmp_path / "training_args.bin").touch()
    with pytest.raises(InvalidValue, match=rf"only in subdirectories \({', '.join(names)}\): pass the path"):
        load(f"{kind}:{tmp_path}")


def test_pickle_in_a_subdirectory_is_named(tmp_path):
    (tmp_path / "0_CLIPModel").mkdir()
    (tmp_path / "0_CLIPModel/pytorch_model.bin").touch()
    with pytest.raises(InvalidValue, match=r"has 0_CLIPModel/pytorch_model\.bin, expected safetensors"):
        load(f"int8:{tmp_path}")


def test_broken_link_is_reported_before_a_subdirectory(vit, tmp_path):
    shutil.copytree(vit, tmp_path / "checkpoint-500")
    (tmp_path / "model.safetensors").symlink_to("missing")
    with pytest.raises(InvalidValue, match=r"broken link in place of model\.safetensors"):
        load(f"int8:{tmp_path}")


@pytest.mark.usefixtures("online")
def test_subdirectory_on_the_hub_is_named(vit, hub):
    shutil.copytree(vit, hub / "org/nested" / OLD / "0_CLIPModel")
    (hub / "org/nested" / OLD / "modules.json").write_text("[]")
    (hub / "org/nested/refs.json").write_text(json.dumps({"main": OLD}))
    with pytest.raises(InvalidValue, match=r"subdirectories \(0_CLIPModel\): run hf download org/nested --local-dir"):
        huggingface.load("org/nested")


def test_subdirectory_in_the_cache_is_named(vit, cache, tmp_path):
    shutil.copytree(vit, tmp_path / "nested/0_CLIPModel")
    add_to_cache(cache, tmp_path / "nested", OLD)
    with pytest.raises(InvalidValue, match=r"subdirectories \(0_CLIPModel\)"):
        huggingface.load("org/vit")


@pytest.mark.usefixtures("online")
@pytest.mark.parametrize("config", [{"model_type": "vivit"}, {"architecture": "vivit"}])  # The second is timm's format.
def test_unsupported_model_is_rejected_before_weight_download(config: dict[str, str], hub: Path, cache: Path) -> None:
    (hub / "org/vit" / NEW / "config.json").write_text(json.dumps(config))
    with pytest.raises(InvalidValue, match=r"a model of type 'vivit', expected an image model .* runs as onnx:FILE"):
        huggingface.load("org/vit")
    assert not list(cache.rglob("*.safetensors"))


def test_interrupted_download_resumes_with_progress(online: Link, cache: Path, vit: Path) -> None:
    online.faults = ["none", "drop 100", "status 404"]
    with pytest.raises(EncoderUnavailable, match=r"cannot download model-.* of org/vit: .*404"):
        huggingface.load("org/vit")
    assert [path.name for path in cache.glob("*/snapshots/*/*")] == ["config.json"]
    online.starts.clear()
    reports: list[tuple[int, int]] = []
    with report_downloads(lambda *report: reports.append(report)):
        assert huggingface.load("org/vit").identity.version == NEW
    total = sum(path.stat().st_size for path in vit.iterdir() if path.name != "config.json")
    assert reports[-1] == (total, total)
    assert (online.starts[0], len(online.starts)) == (100, len(list(vit.glob("*.safetensors"))) - 1)
    assert not list(cache.glob("*/partial"))


def test_gated_model_asks_for_a_token(online: Link) -> None:
    online.faults = ["gated"]
    with pytest.raises(InvalidValue, match=r"is gated.*HF_TOKEN"):
        huggingface.load("org/vit")


@pytest.mark.usefixtures("online")
@pytest.mark.parametrize("source", ["org/vit", "org/pickled@refs/pr/15"])
def test_offline_copy_has_the_same_identity(source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgecache.encoder.load.load", lambda spec: huggingface.load(source))  # Skips a runtime trial.
    assert cli.main(["download", f"hf:{source}", "--to", str(tmp_path / "new/stick")]) == 0
    identity = huggingface.load(source).identity
    shutil.rmtree(tmp_path / "cache")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "new/stick"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert huggingface.load(source).identity == identity


@pytest.mark.parametrize(
    ("spec", "message"), [("edgecache/tiny", "needs a preset"), ("hf:.", "needs a preset"), ("hf:a/b", "writable")]
)
def test_offline_copy_is_checked_before_the_download(
    spec: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["download", spec, "--to", __file__]) == 1
    assert message in capsys.readouterr().err


def without(*patterns: str) -> Callable[[Path], None]:
    def remove(snapshot: Path) -> None:
        for pattern in patterns:
            for path in snapshot.glob(pattern):
                path.unlink()

    return remove


def nest_processor_config(snapshot: Path) -> None:
    """Move the image processor's settings into the combined processor_config.json."""
    path = snapshot / "preprocessor_config.json"
    (snapshot / "processor_config.json").write_text(json.dumps({"image_processor": json.loads(path.read_text())}))
    path.unlink()


@pytest.mark.parametrize("change", [without(), nest_processor_config])
def test_complete_snapshot_loads_offline(change: Callable[[Path], None], cache: Path, vit: Path) -> None:
    change(add_to_cache(cache, vit, OLD))
    assert str(huggingface.load("org/vit").identity) == f"hf:org/vit@{OLD}"
    assert huggingface.load(f"org/vit@{OLD}").identity == huggingface.load("org/vit").identity


INCOMPLETE = [
    (without("preprocessor_config.json"), "lacks preprocessor_config.json"),
    (without("config.json", "preprocessor_config.json"), "lacks config.json"),
    (without("model-00002*"), "lacks model-00002-of-"),
]


@pytest.mark.usefixtures("online")
@pytest.mark.parametrize("change", [change for change, _ in INCOMPLETE])
def test_a_partial_snapshot_is_completed_at_its_own_commit(
    change: Callable[[Path], None], cache: Path, vit: Path
) -> None:
    change(add_to_cache(cache, vit, OLD))
    assert huggingface.load("org/vit").identity.version == OLD  # main now points to another commit.


@pytest.mark.parametrize(("change", "message"), INCOMPLETE)
def test_partial_snapshot_reports_missing_files_offline(
    change: Callable[[Path], None], message: str, cache: Path, hub: Path, vit: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    change(add_to_cache(cache, vit, OLD))
    with pytest.raises(InvalidValue, match=f"{message}.*HF_HUB_OFFLINE"):
        huggingface.load("org/vit")
    with serving(hub) as url:
        pass
    use_hub(url, monkeypatch)  # The server has stopped.
    with pytest.raises(EncoderUnavailable, match=f"{message}.*cannot be reached"):  # This error is retryable.
        huggingface.load("org/vit")


@pytest.mark.usefixtures("cache")
def test_unreachable_hub_is_retryable(hub: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(hub) as url:
        pass
    use_hub(url, monkeypatch)
    with pytest.raises(EncoderUnavailable, match=r"not in the cache, and the hub cannot be reached: .*refused"):
        huggingface.load("org/vit")


def test_cached_model_loads_without_hub_request(online: Link, cache: Path, vit: Path) -> None:
    add_to_cache(cache, vit, OLD)
    requests: list[str] = []
    online.refuse = requests.append
    assert (huggingface.load("org/vit").identity.version, requests) == (OLD, [])


@pytest.mark.parametrize("name", ["adapter_config.json", "adapter_model.bin", "adapter_model.safetensors"])
def test_adapter_is_refused_in_a_directory_on_the_hub_and_in_the_cache(name, hub, cache, online) -> None:
    directory = hub / "org/vit" / NEW
    (directory / name).write_text("never read")
    add_to_cache(cache, directory, OLD, "cached")
    for source in (str(directory), "org/vit", "org/vit@cached"):
        with pytest.raises(InvalidValue, match=rf"adapter \({name}\): merge it .* remove those files"):
            huggingface.load(source)
    assert not online.starts
    (directory / name).rename(directory / "adapter_notes.txt")
    huggingface.load(str(directory))


def test_int8_model_is_downloaded_at_a_commit_for_an_offline_device(online, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setitem(sys.modules, "transformers", None)
    spec = f"int8:org/vit@{OLD}"
    assert cli.main(["download", spec, "--to", str(tmp_path / "copy")]) == 0
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "copy"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert str(load(spec).identity) == spec


def test_other_architecture_names_its_extra_before_the_weights_are_downloaded(online, hub, monkeypatch) -> None:
    (hub / "org/vit" / NEW / "config.json").write_text('{"model_type": "resnet"}')
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(InvalidValue, match=r"type 'resnet'.* hf extra: .*transformers"):
        load("hf:org/vit")
    assert not online.starts

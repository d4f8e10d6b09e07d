"""Tests for downloading presets from a local mock of the Hub."""

import shutil
from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace

import pytest
from edgecache.encoder.models.preset_download import fetch_preset
from edgecache.encoder.presets import PRESETS, PresetFile
from edgecache.protocol.errors import EncoderUnavailable, InvalidValue
from huggingface_hub import constants

from tests.encoder.small_hub import serving, use_hub

WEIGHTS = bytes(range(256)) * 8
FILE = PresetFile("model.safetensors", len(WEIGHTS), sha256(WEIGHTS).hexdigest())
PRESET = replace(PRESETS["dinov2-small"], repository="org/model", files=(FILE,))


@pytest.fixture(autouse=True)
def served_file(tmp_path, monkeypatch):
    path = tmp_path / "hub/org/model" / PRESET.commit / FILE.name
    path.parent.mkdir(parents=True)
    path.write_bytes(WEIGHTS)
    (path.parents[1] / "refs.json").write_text("{}")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(constants, "DOWNLOAD_CHUNK_SIZE", 512)
    with serving(tmp_path / "hub") as url:
        use_hub(url, monkeypatch)
        yield path


def test_download_reports_progress_and_then_works_offline(monkeypatch):
    reports = []
    directory = fetch_preset(PRESET, lambda *report: reports.append(report))
    assert list(dict.fromkeys(reports)) == [(done, 2048) for done in range(0, 2049, 512)]
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert fetch_preset(PRESET) == directory


@pytest.mark.parametrize("damaged", [WEIGHTS[:100], WEIGHTS[::-1]], ids=["truncated", "altered"])
def test_damaged_file_is_downloaded_again(damaged):
    (fetch_preset(PRESET) / FILE.name).write_bytes(damaged)
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS


def test_wrong_download_is_a_permanent_error(served_file):
    served_file.write_bytes(WEIGHTS[::-1])
    with pytest.raises(InvalidValue, match=f"does not have the SHA-256 {FILE.sha256}"):
        fetch_preset(PRESET)


def test_failed_download_explains_offline_installation(served_file):
    shutil.rmtree(served_file.parent)
    with pytest.raises(EncoderUnavailable, match=r"404.*edgecache-encoder download dinov2-small"):
        fetch_preset(PRESET)


def test_full_disk_is_reported_before_the_download(monkeypatch, tmp_path):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=len(WEIGHTS) - 1))
    with pytest.raises(EncoderUnavailable, match="free some space or set HF_HOME"):
        fetch_preset(PRESET)
    assert not any((tmp_path / "cache").iterdir())

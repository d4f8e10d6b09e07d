"""Tests for downloading presets from a local mock of the Hub."""

import shutil
from dataclasses import replace
from hashlib import sha256, shake_128
from types import SimpleNamespace

import pytest
from edgecache.common import system
from edgecache.encoder.hub import cache as hub_cache
from edgecache.encoder.hub import download_progress
from edgecache.encoder.hub import retries as hub_retries
from edgecache.encoder.hub.preset_download import copy_preset, fetch_preset, fetch_sentencepiece
from edgecache.encoder.presets import PRESETS, PresetFile
from edgecache.protocol.errors import EncoderUnavailable, InvalidValue
from huggingface_hub import constants

from tests.encoder.small_hub import Link, serving, use_hub

PART = 1 << 14  # Older Hub clients deliver whole chunks of this size.
WEIGHTS = shake_128().digest(8 * PART)
FILE = PresetFile("model.safetensors", len(WEIGHTS), sha256(WEIGHTS).hexdigest())
PRESET = replace(PRESETS["dinov2-small"], repository="org/model", files=(FILE,))


@pytest.fixture
def link():
    return Link()


@pytest.fixture
def model(tmp_path):
    """The model's directory in the cache."""
    return tmp_path / "cache/models--org--model"


def list_files(directory):
    return sorted(path.name for path in directory.rglob("*") if not path.is_dir() and path.parent.name != "refs")


def interrupt_download(link, after_bytes):
    link.faults += [f"drop {after_bytes}", "status 404"]
    with pytest.raises(EncoderUnavailable):
        fetch_preset(PRESET)
    link.starts.clear()


@pytest.fixture(autouse=True)
def served_file(tmp_path, monkeypatch, link):
    path = tmp_path / "hub/org/model" / PRESET.commit / FILE.name
    path.parent.mkdir(parents=True)
    path.write_bytes(WEIGHTS)
    (path.parents[1] / "refs.json").write_text("{}")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(hub_retries, "RETRY_DELAYS_S", (0, 0))
    monkeypatch.setattr(download_progress, "REPORT_INTERVAL_S", 0)
    with serving(tmp_path / "hub", link) as url:
        use_hub(url, monkeypatch)
        yield path


def test_download_reports_progress_and_then_works_offline(monkeypatch, link):
    reports = []
    link.faults = [f"drop {PART}"]
    directory = fetch_preset(PRESET, lambda *report: reports.append(report))
    assert reports == sorted(reports)
    assert {(done, len(WEIGHTS)) for done in (0, PART, len(WEIGHTS))} <= set(reports)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert fetch_preset(PRESET) == directory


def test_sentencepiece_file_is_optional_and_is_added_to_copies(tmp_path, served_file, caplog):
    preset = replace(PRESET, sentencepiece=PresetFile("tokenizer.model", 6, sha256(b"pieces").hexdigest()))
    assert preset.description == PRESET.description
    assert fetch_sentencepiece(preset) is None
    assert "edgecache-encoder download" in caplog.text
    served_file.with_name("tokenizer.model").write_bytes(b"pieces")
    copy_preset(preset, tmp_path / "copy")
    assert {FILE.name, "tokenizer.model"} <= set(list_files(tmp_path / "copy"))


@pytest.mark.parametrize("damaged", [WEIGHTS[:100], WEIGHTS[::-1]], ids=["truncated", "altered"])
def test_damaged_file_is_downloaded_again(damaged):
    (fetch_preset(PRESET) / FILE.name).write_bytes(damaged)
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS


def test_wrong_download_is_a_permanent_error(served_file, model):
    served_file.write_bytes(WEIGHTS[::-1])
    with pytest.raises(InvalidValue, match=f"does not have the SHA-256 {FILE.sha256}"):
        fetch_preset(PRESET)
    assert list_files(model) == []


def test_offline_device_is_told_how_to_copy_the_model(monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(EncoderUnavailable, match=r"HF_HUB_OFFLINE is set.*edgecache-encoder download dinov2-small"):
        fetch_preset(PRESET)


def test_full_disk_is_reported_before_the_download(monkeypatch, link):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=len(WEIGHTS) - 1))
    with pytest.raises(EncoderUnavailable, match="free some space or set HF_HOME"):
        fetch_preset(PRESET)
    assert link.starts == []


def test_lock_file_of_another_user_does_not_block_the_download(tmp_path, monkeypatch):
    (lock := tmp_path / "cache/.locks/models--org--model/edgecache.lock").parent.mkdir(parents=True)
    lock.touch()
    real_open = type(lock).open

    def open_as_another_user(path, mode="r", *arguments, **options):
        if path == lock and mode != "rb":
            raise PermissionError
        return real_open(path, mode, *arguments, **options)

    monkeypatch.setattr(type(lock), "open", open_as_another_user)
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS


def test_download_continues_for_as_long_as_it_makes_progress(link, model):
    link.faults = [f"drop {PART}", "status 503", "status 429"] * 7
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS
    assert sorted(set(link.starts)) == list(range(0, len(WEIGHTS), PART))
    assert list_files(model) == [FILE.name]


@pytest.mark.slow
def test_stalled_download_times_out_and_resumes_later(link, monkeypatch):
    link.faults = [f"stall {PART}", *["stall 0"] * 3]
    with monkeypatch.context() as patch:
        patch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 0.25)
        with pytest.raises(EncoderUnavailable, match=r"no data arrived for 0\.25 s"):
            fetch_preset(PRESET)
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS
    assert link.starts[-1] == PART


def test_unreachable_hub_fails_without_retries(tmp_path, monkeypatch):
    with serving(tmp_path) as url:
        pass
    use_hub(url, monkeypatch)
    monkeypatch.setattr(hub_retries, "time", None)  # A retry would need it to pause.
    with pytest.raises(EncoderUnavailable, match=r"cannot download.*For an offline device"):
        fetch_preset(PRESET)


def test_resumed_download_needs_space_only_for_the_rest(link, model, monkeypatch):
    interrupt_download(link, PART)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=len(WEIGHTS) - PART))
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS
    assert (link.starts, list_files(model)) == ([PART], [FILE.name])


def test_server_without_ranges_still_completes_the_file(link):
    interrupt_download(link, PART)
    link.faults = ["no ranges"]
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS
    assert link.starts == [PART]


def test_download_resumes_through_a_redirect(link):
    link.faults = ["redirect", f"drop {PART}", "redirect"]
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS
    assert link.starts == [0, 0, PART, PART]


def test_captive_portal_does_not_damage_the_partial_file(link):
    interrupt_download(link, PART)
    link.faults = ["portal"]
    with pytest.raises(EncoderUnavailable, match="the server sent 'Content-Type: text/html"):
        fetch_preset(PRESET)
    fetch_preset(PRESET)
    assert link.starts == [PART, PART]


@pytest.mark.parametrize(("size", "starts"), [(PART, [PART, 0]), (len(WEIGHTS), [0]), (len(WEIGHTS) + 1, [0])])
def test_damaged_partial_file_is_discarded(size, starts, link, model):
    interrupt_download(link, PART)
    next(model.glob("partial/*")).write_bytes(bytes(size))
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS
    assert link.starts == starts


def test_leftovers_are_removed_unless_another_program_is_writing_them(link, model, tmp_path):
    interrupt_download(link, PART)
    (model / "blobs").mkdir()
    for name in ("abandoned.1234.incomplete", "active.5678.incomplete"):
        (model / "blobs" / name).touch()
    shutil.copytree(tmp_path / "hub/org/model" / PRESET.commit, model / "snapshots" / PRESET.commit)
    with (tmp_path / "cache/.locks" / model.name / "active.lock").open("w") as lock:
        system.lock_file(lock.fileno())
        fetch_preset(PRESET)
    assert (link.starts, list_files(model)) == ([], ["active.5678.incomplete", FILE.name])


def test_second_process_follows_the_download_of_the_first(link, model, served_file, tmp_path, monkeypatch):
    interrupt_download(link, PART)
    reports = []
    with (tmp_path / "cache/.locks" / model.name / "edgecache.lock").open("w") as lock:
        system.lock_file(lock.fileno())

        def finish_first(_seconds):
            shutil.copytree(served_file.parent, model / "snapshots" / PRESET.commit)
            lock.close()

        monkeypatch.setattr(hub_cache, "time", SimpleNamespace(sleep=finish_first))
        fetch_preset(PRESET, lambda done, _: reports.append(done))
    assert (link.starts, reports) == ([], [PART, len(WEIGHTS)])


@pytest.mark.parametrize(
    "place", [f"models--org--renamed/blobs/{FILE.sha256}", f"models--org--model/snapshots/other/{FILE.name}"]
)
def test_weights_elsewhere_in_the_cache_are_reused(place, tmp_path, monkeypatch):
    (tmp_path / "cache" / place).parent.mkdir(parents=True)
    (tmp_path / "cache" / place).write_bytes(WEIGHTS)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS


def test_offline_copy_of_linked_weights_has_plain_files(model, served_file, tmp_path, monkeypatch):
    (model / "snapshots" / PRESET.commit).mkdir(parents=True)
    (model / "snapshots" / PRESET.commit / FILE.name).symlink_to(served_file)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    copy_preset(PRESET, tmp_path / "stick")
    served_file.unlink()
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "stick"))
    assert (fetch_preset(PRESET) / FILE.name).read_bytes() == WEIGHTS
    assert list_files(tmp_path / "stick") == [FILE.name]

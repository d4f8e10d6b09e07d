"""Tests that our downloads and huggingface_hub agree about rate limits and about what its cache must keep."""

import errno
import json
import os
import shutil
import subprocess
import sys
import time
from dataclasses import replace
from hashlib import sha256
from types import SimpleNamespace

import pytest
from edgecache.common.hub_snapshots import find_snapshot
from edgecache.encoder.hub import cache as hub_cache
from edgecache.encoder.hub import retries as hub_retries
from edgecache.encoder.hub.download_progress import report_downloads
from edgecache.encoder.hub.model import copy_model, resolve_model
from edgecache.encoder.hub.preset_download import copy_preset, fetch_preset
from edgecache.encoder.presets import PRESETS, PresetFile
from edgecache.encoder.workbench import cli
from edgecache.protocol.errors import EncoderUnavailable
from huggingface_hub import constants, hf_hub_download, snapshot_download
from huggingface_hub.utils import _http

from tests.encoder.small_hub import Link, serving, use_hub

FILES = {"model.safetensors": b"weights", "config.json": b'{"model_type": "vit"}', "preprocessor_config.json": b"{}"}
WEIGHTS = PresetFile("model.safetensors", 7, sha256(b"weights").hexdigest())
PRESET = replace(PRESETS["dinov2-small"], repository="org/model", files=(WEIGHTS,))
MAIN, OLD, UNUSED = "1" * 40, "2" * 40, "3" * 40


@pytest.fixture(autouse=True)
def link(tmp_path, monkeypatch):
    for commit in (PRESET.commit, MAIN, OLD, UNUSED):
        (folder := tmp_path / "hub/org/model" / commit).mkdir(parents=True)
        for name, content in FILES.items():
            (folder / name).write_bytes(content)
    (tmp_path / "hub/org/model/refs.json").write_text(json.dumps({"main": MAIN}))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
    with serving(tmp_path / "hub", link := Link()) as url:
        use_hub(url, monkeypatch)
        yield link


@pytest.fixture(autouse=True)
def slept(monkeypatch):
    """The pauses of both clients, which take no real time."""
    pauses = []
    for module in (hub_retries, _http):
        monkeypatch.setattr(module, "time", SimpleNamespace(**{**vars(time), "sleep": pauses.append}))
    return pauses


def quota(left_s):
    return {"RateLimit": f'"resolvers";r=0;t={left_s}', "RateLimit-Policy": '"fixed window";"resolvers";q=3000;w=300'}


def limit(link, slept, seconds, status=429, headers=quota, kinds=("revision", "tree", "resolve")):
    """Refuse requests until the client has slept for `seconds`."""
    slept.clear()

    def refuse(kind):
        left_s = int(seconds - sum(slept))
        return (status, headers(left_s)) if left_s > 0 and kind in kinds else None

    link.refuse = refuse


@pytest.mark.parametrize(
    ("seconds", "status", "headers"),
    [
        (25, 429, quota),
        (300, 429, quota),
        (25, 429, lambda left_s: {"Retry-After": str(left_s)}),
        (25, 503, lambda left_s: {"Retry-After": str(left_s), "RateLimit": '"api";r=0;t=200'}),
        (25, 429, lambda left_s: {"Retry-After": str(left_s), "RateLimit": '"api";r=7;t=200'}),
        (5, 429, lambda _: {"Retry-After": "soon", "RateLimit": "r=0"}),
    ],
)
def test_download_waits_as_long_as_the_hub_client(seconds, status, headers, link, slept, tmp_path):
    limit(link, slept, seconds, status, headers)
    fetch_preset(PRESET)
    ours_s = sum(slept)
    limit(link, slept, seconds, status, headers)
    hf_hub_download("org/model", WEIGHTS.name, cache_dir=tmp_path / "theirs")
    assert seconds <= ours_s == sum(slept)


@pytest.mark.parametrize("kind", ["revision", "tree", "resolve"])
def test_each_request_waits_and_counts_down(kind, link, slept, caplog):
    limit(link, slept, 25, kinds=[kind])
    waits = []
    with report_downloads(lambda *_: None, waits.append):
        assert resolve_model("org/model").version == MAIN
    assert waits == [*(f"the Hub's rate limit was reached, retrying in {left} s" for left in range(26, 0, -1)), ""]
    assert caplog.messages == ["the Hub's rate limit was reached; waiting 26 s"]


def test_retry_date_is_compared_with_the_clock_of_the_server(link, slept):
    dates = {"Date": "Mon, 01 Jan 2001 00:00:00 GMT", "Retry-After": "Mon, 01 Jan 2001 00:01:00 GMT"}
    limit(link, slept, 60, headers=lambda _: dates)
    fetch_preset(PRESET)
    assert sum(slept) == 61


@pytest.mark.parametrize(("asked_s", "requests_max"), [(0, 50), (200, 2), (86_400, 1)])
def test_waiting_is_bounded(asked_s, requests_max, link, slept):
    requests = []
    link.refuse = lambda kind: requests.append(kind) or (429, quota(asked_s))
    with pytest.raises(EncoderUnavailable, match=f"rate limit .* asks to wait {asked_s} s"):
        fetch_preset(PRESET)
    assert sum(slept) <= hub_retries.REQUESTED_WAIT_MAX_S
    assert len(requests) <= requests_max


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["preset", "revision", "tree", "resolve"])
@pytest.mark.parametrize(
    ("status", "headers", "message"),
    [
        (429, {}, r"rate limit was reached \(status 429\); try again later, or set HF_TOKEN"),
        (401, {"X-Error-Message": "Invalid credentials in Authorization header"}, "Invalid credentials.*HF_TOKEN"),
        (403, {}, "status 403; check HF_TOKEN and your proxy"),
        (502, {}, "status 502; try again later"),
        (200, {"Content-Type": "text/html"}, "check HF_ENDPOINT and your proxy"),
    ],
)
def test_failure_names_its_cause(kind, status, headers, message, link):
    link.refuse = lambda requested: (status, headers) if kind in ("preset", requested) else None
    with pytest.raises(EncoderUnavailable, match=f"^cannot download .*{message}") as failure:
        fetch_preset(PRESET) if kind == "preset" else resolve_model("org/model")
    assert not any(text in str(failure.value) for text in ("offline", "cannot be reached", "\n"))


def test_snapshots_are_found_whoever_downloaded_them():
    assert find_snapshot("org/model") is None
    theirs = snapshot_download("org/model", allow_patterns="config.json")
    assert str(find_snapshot("org/model")) == theirs
    assert str(resolve_model("org/model").directory) == theirs
    assert fetch_preset(PRESET) == find_snapshot("org/model", PRESET.commit)


def _push(tmp_path, commit):
    (tmp_path / "hub/org/model/refs.json").write_text(json.dumps({"main": commit}))


@pytest.mark.parametrize("source", ["org/model", "org/model@main"])
@pytest.mark.parametrize("downloaded", ["*", "config.json"])
def test_another_program_does_not_update_a_model(source, downloaded, tmp_path, monkeypatch):
    snapshot_download("org/model")  # As in an earlier release, only `refs/main` names the commit.
    _push(tmp_path, UNUSED)
    assert resolve_model(source).version == MAIN
    assert snapshot_download("org/model", allow_patterns=downloaded).endswith(UNUSED)
    assert resolve_model(source).version == MAIN
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert resolve_model(source).version == MAIN


@pytest.mark.parametrize("leaves_link", [False, True])
def test_lost_weights_are_downloaded_from_the_pinned_commit(tmp_path, leaves_link):
    (weights := resolve_model("org/model").directory / "model.safetensors").unlink()
    if leaves_link:
        weights.symlink_to("../../blobs/left-behind")
    _push(tmp_path, UNUSED)
    assert resolve_model("org/model").version == MAIN
    assert weights.is_file()


@pytest.mark.slow
def test_owner_updates_a_model_by_naming_a_commit_or_removing_it(tmp_path):
    resolve_model("org/model")
    _push(tmp_path, UNUSED)
    assert resolve_model(f"org/model@{UNUSED}").version == UNUSED
    assert resolve_model("org/model").version == MAIN
    command = [sys.executable, "-m", "huggingface_hub.cli.hf", "cache", "rm", "model/org/model", "--yes"]
    environment = {"HF_HOME": str(tmp_path), "HF_HUB_CACHE": str(tmp_path / "cache"), "HF_HUB_OFFLINE": "1"}
    subprocess.run(command, env=os.environ | environment, check=True, capture_output=True)
    assert resolve_model("org/model").version == UNUSED


@pytest.mark.slow
def test_prune_deletes_only_what_we_do_not_use(tmp_path, monkeypatch):
    secondary = replace(PRESET, name="secondary", repository="org/secondary")
    monkeypatch.setitem(PRESETS, secondary.name, secondary)
    snapshot_download("org/model", revision=UNUSED)
    copy_preset(PRESET, tmp_path / "stick")
    copy_model(f"org/model@{OLD}", tmp_path / "stick")
    # Earlier releases wrote the same files without refs.
    shutil.rmtree(tmp_path / "cache/models--org--model/refs")
    shutil.copytree(
        tmp_path / "hub/org/model" / PRESET.commit, hub_cache.CachedModel("org/secondary").get_snapshot(PRESET.commit)
    )
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    fetch_preset(PRESET)
    resolve_model(f"org/model@{OLD}")
    for root, expected in (("cache", [PRESET.commit, PRESET.commit, OLD]), ("stick", [PRESET.commit, OLD])):
        command = [sys.executable, "-m", "huggingface_hub.cli.hf", "cache", "prune", "--yes"]
        environment = {"HF_HOME": str(tmp_path), "HF_HUB_CACHE": str(tmp_path / root), "HF_HUB_OFFLINE": "1"}
        subprocess.run(command, env=os.environ | environment, check=True, capture_output=True)
        assert sorted(path.name for path in (tmp_path / root).glob("models--*/snapshots/*")) == sorted(expected)


@pytest.mark.parametrize(("code", "warns"), [(errno.EROFS, False), (errno.EACCES, False), (errno.ENOSPC, True)])
def test_cached_preset_loads_if_no_ref_can_be_written(code, warns, tmp_path, monkeypatch, caplog):
    directory = fetch_preset(PRESET)
    shutil.rmtree(tmp_path / "cache/models--org--model/refs")

    def fail(*_):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(hub_cache, "replacing", fail)
    assert fetch_preset(PRESET) == directory
    assert ("hf cache prune" in caplog.text) == warns


def test_server_error_is_reported_while_it_is_retried(link, slept):
    limit(link, slept, 1, 500, lambda _: {})
    waits = []
    with report_downloads(lambda *_: None, waits.append):
        fetch_preset(PRESET)
    assert waits == ["the Hub is unavailable (status 500), retrying in 1 s", ""]


def test_download_command_keeps_its_messages_readable_on_a_terminal(link, capsys, monkeypatch):
    monkeypatch.setitem(PRESETS, "dinov2-small", PRESET)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(hub_retries._log, "warning", lambda text, *values: print(text % values, file=sys.stderr))
    link.refuse = lambda _: (429, quota(200))
    assert cli.main(["download", "dinov2-small"]) == 1
    lines = capsys.readouterr().err.replace("\r", "\n").splitlines()
    assert "the Hub's rate limit was reached; waiting 201 s" in lines
    assert max(map(len, lines)) <= 100

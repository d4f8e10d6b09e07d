"""The decisions and the file changes of packaging/service.py. No test here touches systemd or a system directory."""

import importlib.util
import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from edgecache.common.network.cluster_key import create_key_file, rotate
from edgecache.compat import parse_toml

ROOT = Path(__file__).parents[1]


@pytest.fixture
def service(tmp_path, monkeypatch):
    """The script, with its files in a temporary directory."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # Other tests read every entry of packaging/.
    spec = importlib.util.spec_from_file_location("service", ROOT / "packaging/service.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    for name in ("PREFIX", "BACKUP", "COMMAND", "UNIT", "SETTINGS", "KEY_FILE", "DATA"):
        setattr(module, name, tmp_path / name.lower())
    monkeypatch.chdir(tmp_path)
    return module


def test_extras_default_to_images_and_accumulate(service):
    assert service.choose_extras("") == "images"
    service.PREFIX.mkdir()
    (service.PREFIX / "extras").write_text("cloud,video\n")
    assert service.choose_extras("") == "cloud,video"
    assert service.choose_extras("video, text") == "cloud,text,video"


def test_extras_of_a_manual_installation_are_recognized(service):
    for package in ("av-17.1.0", "pillow-12.0.0", "onnxruntime_gpu-1.20.0"):
        (service.PREFIX / f"lib/python3.11/site-packages/{package}.dist-info").mkdir(parents=True)
    assert service.choose_extras("cloud") == "cloud,images,video"


def test_only_declared_extras_are_accepted(service):
    declared = ",".join(sorted(parse_toml((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]))
    assert service.choose_extras(declared) == declared
    with pytest.raises(service.SetupError, match="no extra named vidoe"):
        service.choose_extras("text,vidoe")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_same_key_is_accepted_and_a_different_one_is_refused(service, encoding):
    create_key_file(service.KEY_FILE)
    Path("copy.key").write_text(f"# The shop\r\n{service.KEY_FILE.read_text()}", encoding)
    service.check_key("copy.key", service.KEY_FILE)
    rotate(service.KEY_FILE)
    with pytest.raises(service.SetupError, match="already has a different key"):
        service.check_key("copy.key", service.KEY_FILE)


def test_file_without_a_key_is_refused(service):
    for key in ("missing.key", ".", str(ROOT / "LICENSE")):
        with pytest.raises(service.SetupError, match="not a cluster key"):
            service.check_key(key, service.KEY_FILE)


def test_new_key_never_overwrites_a_copied_one_but_the_command_can_be_repeated(service):
    create_key_file(service.NEW_KEY)
    with pytest.raises(service.SetupError, match="already exists"):
        service.check_key("new", service.KEY_FILE)
    create_key_file(service.KEY_FILE)
    service.check_key("new", service.KEY_FILE)


def test_setting_a_variable_keeps_the_others_and_can_be_undone(service):
    before = b"# Caf\xe9\nEDGECACHE_ENCODER=old\nEDGECACHE_ENCODER_THREADS=2"
    service.SETTINGS.write_bytes(before)
    service.SETTINGS.chmod(0o600)
    with ExitStack() as undo:
        service.set_variable("EDGECACHE_ENCODER", "hf:/my model", undo)
        expected = b"# Caf\xe9\nEDGECACHE_ENCODER_THREADS=2\nEDGECACHE_ENCODER='hf:/my model'\n"
        assert service.SETTINGS.read_bytes() == expected
        assert service.SETTINGS.stat().st_mode & 0o777 == 0o600
    assert service.SETTINGS.read_bytes() == before


def test_failed_step_is_named_and_restores_the_environment(service):
    service.PREFIX.mkdir()
    (service.PREFIX / "extras").write_text("video")

    def upgrade():
        with ExitStack() as undo, service.step("Installing"):
            service.back_up_environment(undo)
            service.write(service.PREFIX / "extras", "text")
            service.write(service.PREFIX / "added", "")
            service.run("false")

    with pytest.raises(service.SetupError, match="Installing failed"):
        upgrade()
    assert {path.name: path.read_text() for path in service.PREFIX.iterdir()} == {"extras": "video"}
    assert not service.BACKUP.exists()


def test_key_and_address_are_found_in_a_configuration_file(service):
    create_key_file(service.KEY_FILE)
    Path("node.toml").write_text(f'cluster_key = "{service.KEY_FILE}"\nlisten = "0.0.0.0:8440"')
    output = subprocess.check_output([sys.executable, "-c", service.CONFIG_READER, "--config", "node.toml"])
    assert json.loads(output) == ["http://127.0.0.1:8440", str(service.KEY_FILE), True]

"""The decisions and the file changes of packaging/service.py. No test here touches systemd or a system directory."""

import importlib.util
import json
import signal
import subprocess
import sys
import zipfile
from contextlib import ExitStack
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest
from edgecache.common.network.cluster_key import create_key_file, rotate
from edgecache.compat import parse_toml
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[1]


@pytest.fixture
def service(tmp_path, monkeypatch):
    """The script, with its files in a temporary directory."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # Other tests read every entry of packaging/.
    spec = importlib.util.spec_from_file_location("service", ROOT / "packaging/service.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    for name in ("PREFIX", "BACKUP", "FAILED", "COMMAND", "UNIT", "SETTINGS", "CAMERAS_SETTINGS", "KEY_FILE", "DATA"):
        setattr(module, name, tmp_path / name.lower())
    monkeypatch.chdir(tmp_path)
    handlers = {number: signal.getsignal(number) for number in module.INTERRUPTS}
    yield module
    for number, handler in handlers.items():
        signal.signal(number, handler)


def test_extras_include_images_and_accumulate(service):
    assert service.choose_extras("") == "images"
    service.PREFIX.mkdir()
    (service.PREFIX / "extras").write_text("cloud,video\n")
    assert service.choose_extras("") == "cloud,images,video"
    assert service.choose_extras("video, text") == "cloud,images,text,video"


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


@pytest.mark.parametrize("before", [None, "EDGECACHE_DISK=1GiB\n", "EDGECACHE_ADMIT=www-data\n"])
def test_installer_admits_its_user_and_the_cameras_and_hides_the_settings(service, monkeypatch, before):
    def read_config():
        admitted = service.read(service.SETTINGS).partition("EDGECACHE_ADMIT=")[2]
        return service.Config("", "", False, "", [], admitted.replace(",", " ").split())

    service.read_config = read_config
    service.pwd = SimpleNamespace(getpwuid={1000: SimpleNamespace(pw_name="pi")}.__getitem__)
    monkeypatch.setenv("SUDO_UID", "1000")
    if before is not None:
        service.SETTINGS.write_text(before)
        service.SETTINGS.chmod(0o644)
    for _ in range(2):
        config = service.configure("", "", ExitStack())
    assert config.admitted == [*["www-data"] * ("www-data" in str(before)), "pi", "edgecache-cameras"]
    assert not service.SETTINGS.stat().st_mode & 0o007


def test_failed_step_is_named_and_restores_the_environment(service):
    service.PREFIX.mkdir()
    (service.PREFIX / "extras").write_text("video")

    def upgrade():
        with service.transaction() as undo, service.step("Installing"):
            service.back_up_environment(undo)
            service.write(service.PREFIX / "extras", "text")
            service.write(service.PREFIX / "added", "")
            service.run("false")

    with pytest.raises(service.SetupError, match="Installing failed"):
        upgrade()
    assert {path.name: path.read_text() for path in service.PREFIX.iterdir()} == {"extras": "video"}
    assert not service.BACKUP.exists()


@pytest.mark.slow
def test_key_address_and_misspellings_are_found_in_the_settings(service, monkeypatch):
    monkeypatch.setenv("EDGECACHE_MEMROY", "1GiB")
    create_key_file(service.KEY_FILE)
    Path("node.toml").write_text(f'cluster_key = "{service.KEY_FILE}"\nlisten = "0.0.0.0:8440"')
    subprocess.check_call([sys.executable, "-c", service.CONFIG_READER, "output", "--config", "node.toml"])
    config = service.Config(*json.loads(Path("output").read_text()))
    assert config[:3] == ("http://127.0.0.1:8440", str(service.KEY_FILE), True)
    assert "did you mean EDGECACHE_MEMORY?" in config.warnings[0]


def test_report_repeats_the_model_the_extras_and_the_warnings(service, capsys):
    (service.PREFIX / "bin").mkdir(parents=True)
    (service.PREFIX / "bin/edgecache").symlink_to("/usr/bin/true")
    create_key_file(service.NEW_KEY)
    config = service.Config("http://127.0.0.1:7440", "cluster.key", True, "siglip2-base?output=pooled", ["A typo"], [])
    service.report(config, {"http": "", "peer": "10.99.0.1:7441", "encoder_status": None}, "new", "images,text")
    output = capsys.readouterr().out
    command = "KEY=cluster.key 'ENCODER=siglip2-base?output=pooled' EXTRAS=images,text"
    for expected in (command, "@10.99.0.1:/", "Dashboard: http://127.0.0.1:7440/", "A typo"):
        assert expected in output


@pytest.mark.parametrize(("command", "is_restored"), [("kill -INT $$ $PPID", True), ("false", False)])
def test_rollback_ignores_interrupts_and_reports_only_a_real_success(service, capsys, command, is_restored):
    service.PREFIX.mkdir()

    def upgrade():
        with service.transaction() as undo, service.step("Installing"):
            service.back_up_environment(undo)
            undo.callback(service.run, "sh", "-c", command)
            raise KeyboardInterrupt

    with pytest.raises(service.SetupError, match="It was interrupted"):
        upgrade()
    assert ("Restored" in capsys.readouterr().out) == is_restored
    assert (service.PREFIX.exists(), service.FAILED.exists()) == (True, False)


def test_runtimes_of_the_owner_are_told_from_ours(service, tmp_path):
    for name, version, module in [
        ("onnxruntime", "1.23.0", "onnxruntime"),
        ("onnxruntime-gpu", "1.19.0", "onnxruntime"),
        ("openvino", "2025.0", "openvino"),
        ("openvino-telemetry", "2025.0", "openvino_telemetry"),
        ("torch", "2.5.0a0+nv24.8", "torch"),
        ("torchvision", "0.28.0+cpu", "torchvision"),
    ]:
        (info := tmp_path / f"{name.replace('-', '_')}-{version}.dist-info").mkdir()
        (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
        (info / "RECORD").write_text(f"{module}/__init__.py,,\n")
    expected = {"onnxruntime": "onnxruntime-gpu==1.19.0", "torch": "torch==2.5.0a0+nv24.8"}
    assert service.find_own_runtimes([tmp_path]) == expected


@pytest.mark.parametrize("extras", ["onnx", "cloud,tune", "all"])
def test_provided_runtime_is_the_only_requirement_left_out(service, extras):
    with zipfile.ZipFile("wheel", "w") as wheel:
        wheel.writestr("edgecache-1.dist-info/METADATA", metadata.distribution("edgecache").read_text("METADATA"))
    declared = parse_toml((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]

    def expand(names):
        for name in names:
            for requirement in map(Requirement, declared[name]):
                yield from expand(requirement.extras) if requirement.name == "edgecache" else [requirement]

    listed = set(map(Requirement, service.list_requirements("wheel", extras, {"onnxruntime"})))
    assert listed == {each for each in expand(extras.split(",")) if each.name != "onnxruntime"}

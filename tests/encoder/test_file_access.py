"""Each file that cannot be used is refused with its cause, and with a remedy that works."""

import os
import shlex
import subprocess
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from edgecache.encoder.describe import describe_encoder
from edgecache.encoder.file_access import SETTINGS_BYTES_MAX
from edgecache.encoder.hub.model import resolve_model
from edgecache.encoder.load import load
from edgecache.protocol.errors import InvalidValue

from tests.encoder.native.models import save_with_processor

POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 1000\n"


@contextmanager
def without_root():
    user = os.geteuid()
    os.seteuid(user or 10001)
    try:
        yield
    finally:
        os.seteuid(user)


@pytest.mark.parametrize("closed", ["my shelf/model.safetensors", "my shelf/config.json", "my shelf", "."])
def test_suggested_chmod_makes_the_model_readable(closed):
    with TemporaryDirectory(dir="/tmp") as root:  # Only its owner can enter pytest's directory.
        directory = save_with_processor(Path(root, "my shelf"))
        subprocess.run(["chmod", "-R", "a+rX", root], check=True)
        Path(root, closed).chmod(0)
        with without_root(), pytest.raises(InvalidValue, match=r"permission.*group.*sudo chmod") as raised:
            resolve_model(str(directory))
        subprocess.run(shlex.split(str(raised.value).partition("sudo ")[2]), check=True)
        with without_root():
            assert resolve_model(str(directory)).hash_files([directory / "model.safetensors"])


@pytest.mark.parametrize(("root", "remedy"), [("/home", "cannot see /home.*/srv"), ("/mnt", r"is mounted\.$")])
def test_invisible_path_names_the_sandbox_or_the_mount(root, remedy):
    with pytest.raises(InvalidValue, match=remedy):
        describe_encoder(f"int8:{root}/absent/shelf")


@pytest.mark.parametrize("spec", ["int8:{}", "onnx:{}/model.onnx", "vit:{}/model.safetensors"])
def test_git_lfs_pointer_is_recognized(spec, tmp_path):
    save_with_processor(tmp_path)
    for name in ("model.safetensors", "model.onnx"):
        (tmp_path / name).write_text(POINTER)
    with pytest.raises(InvalidValue, match=r"model\.\w+ is only a Git LFS pointer\. Run git lfs pull"):
        load(spec.format(tmp_path))


@pytest.mark.parametrize("name", ["config.json", "preprocessor_config.json", "processor_config.json"])
def test_malformed_or_oversized_settings_are_named(name, tmp_path):
    path = save_with_processor(tmp_path) / name
    if name == "processor_config.json":
        (tmp_path / "preprocessor_config.json").unlink()
    for content in (b"{", b"[]", b'{"a": "\xff"}', b'{"a":' * 100_000, "{}".encode("utf-16")):
        path.write_bytes(content)
        with pytest.raises(InvalidValue, match=f"^{name} cannot be read: .*(Correct it|Save it as UTF-8)"):
            load(f"int8:{tmp_path}")
    os.truncate(path, SETTINGS_BYTES_MAX + 1)
    with pytest.raises(InvalidValue, match=f"^{name} has 67,108,865 bytes; the limit is 64 MiB"):
        load(f"int8:{tmp_path}")

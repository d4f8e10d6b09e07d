"""The wheel is complete and works when installed outside the checkout."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from collections.abc import Iterable
from importlib import metadata
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import numpy as np
import pytest

from tests import forks
from tests.prerequisites import report_missing
from tests.system.nodes import photo, with_forked_children

ROOT = Path(__file__).parents[2]
PACKAGES = ("compat", "protocol", "common", "client", "integrations", "cli", "node", "encoder", "simulations")
SUFFIXES = (".py", ".pyi", ".html", ".css", ".js", ".svg", ".safetensors", ".json", ".npz", ".typed")
SUFFIX, ABI = ".abi3.so", "cp311-abi3"
if sys.version_info < (3, 11) or "t" in sys.abiflags:
    _PYTHON = f"cp3{sys.version_info.minor}"
    SUFFIX, ABI = EXTENSION_SUFFIXES[0], f"{_PYTHON}-{_PYTHON}{sys.abiflags}"
NATIVE = {f"edgecache/protocol/_native{SUFFIX}", f"edgecache/encoder/native/_vit{SUFFIX}"}  # These need a C compiler.
PATH_FILE = "edgecache_run.pth"
PIP = ("-m", "pip", "--disable-pip-version-check")
WITHOUT_INDEX = ("--no-index", "--no-deps", "--no-build-isolation")


def git(*words: str) -> list[str]:
    """Return the words that git prints, or nothing if git or the repository is missing."""
    if shutil.which("git") is None:
        return []
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=False).stdout.split()


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An interpreter with only pip and setuptools. Otherwise, each step of a build loads other packages' plugins."""
    directory = tmp_path_factory.mktemp("builder")
    venv.create(directory, symlinks=True)
    (packages,) = directory.glob("lib/*/site-packages")
    # conda's setuptools lists the files of its source tree instead of the installed ones, so these go by name.
    installed = Path(metadata.distribution("setuptools").locate_file(""))
    for pattern in ("pip", "pip-*", "setuptools", "setuptools-*", "_distutils_hack", "distutils-precedence.pth"):
        for path in installed.glob(pattern):
            (packages / path.name).symlink_to(path)
    return directory / "bin/python"


@pytest.fixture(scope="module")
def wheel(python: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A wheel whose extensions are barely optimized and lack most x86 kernels, which take long to compile."""
    directory = tmp_path_factory.mktemp("wheel")
    compiler = directory / "cc"  # CFLAGS would precede the -O3 of setup.py.
    compiler.write_text(
        "#!/bin/sh\n"
        'case "$*" in *c/kernel_avx512*|*c/kernel_avx_vnni*|*c/kernel_ssse3*|*_amd.c*) exit 1;; esac\n'
        f'exec {sysconfig.get_config_var("CC")} "$@" -Og -g0\n'
    )
    compiler.chmod(0o755)
    return build_wheel(python, directory, CC=str(compiler))


def build_wheel(python: Path, out: Path, **environment: str) -> Path:
    """Build a wheel of this tree in `out`."""
    tree = out / "tree"  # A copy, without the artifacts of earlier builds.
    others = shutil.ignore_patterns(".*", "build", "dist", "*.egg-info", "*.so", "__pycache__")
    shutil.copytree(ROOT, tree, ignore=others)
    return run_pip_wheel(python, tree, out, **environment)


def run_pip_wheel(python: Path, source: Path | str, out: Path, **environment: str) -> Path:
    subprocess.run(
        [python, *PIP, "wheel", *WITHOUT_INDEX, "--wheel-dir", out, source],
        check=True, capture_output=True, cwd=out, env={**os.environ, **environment},
    )  # fmt: skip
    (output,) = out.glob("*.whl")
    return output


def files_in(wheel: Path) -> set[str]:
    return {name for name in zipfile.ZipFile(wheel).namelist() if not name.startswith("edgecache-")}


def wheel_paths(files: Iterable[str]) -> set[str]:
    """Return the wheel's path for each of `files` that belongs in it."""
    parts = (file for file in files if file.startswith(tuple(f"{name}/" for name in PACKAGES)) or "/" not in file)
    return {PATH_FILE} | {f"edgecache/{file}" for file in parts if file.endswith(SUFFIXES) and file != "setup.py"}


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The URL from which pip installs the files of this commit. It has no history, which would be slow to clone."""
    if not (tree := git("rev-parse", "HEAD^{tree}")):
        report_missing("history", "Installing from a git URL needs git and a clone.")
    bare = str(tmp_path_factory.mktemp("repository"))
    git("init", "--bare", bare)
    objects = " ".join(git("rev-parse", "--git-path", "objects"))
    Path(bare, "objects/info/alternates").write_text(str(ROOT / objects))
    author = ("-c", "user.name=Test", "-c", "user.email=test@example.com")
    (commit,) = git("-C", bare, *author, "commit-tree", "-m", "Files", *tree)
    git("-C", bare, "update-ref", "HEAD", commit)
    return f"git+file://{bare}"


@pytest.fixture(scope="module")
def wheel_from_git(python: Path, repository: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A wheel of this commit, which pip fetches with git and builds without a compiler."""
    out = tmp_path_factory.mktemp("git")
    return run_pip_wheel(python, repository, out, CC=str(out / "cc"))


def test_build_leaves_the_source_tree_clean(wheel: Path) -> None:
    tree = wheel.parent / "tree"  # Files left by `sudo pip install .` would break other users' builds.
    assert {path.name for path in tree.iterdir()} <= {path.name for path in ROOT.iterdir()} - {"build"}
    assert not list(tree.glob("*.egg-info"))


def test_wheel_contains_every_module_and_data_file(wheel: Path) -> None:
    # An unlisted subpackage or data file would be omitted silently.
    paths = [*ROOT.glob("*"), *(path for name in PACKAGES for path in (ROOT / name).rglob("*"))]
    files = git("ls-files") or [str(path.relative_to(ROOT)) for path in paths]
    assert files_in(wheel) - NATIVE == wheel_paths(files)


def test_wheel_tag_depends_on_the_c_extension(wheel: Path, wheel_from_git: Path) -> None:
    tag = f"-{ABI}-linux_" if files_in(wheel) >= NATIVE else "-py3-none-any"
    assert tag in wheel.name
    assert not NATIVE & files_in(wheel_from_git)
    assert wheel_from_git.name.endswith("-py3-none-any.whl")


def test_sdist_contains_all_build_inputs(python: Path, wheel: Path, tmp_path: Path) -> None:
    output = subprocess.run(
        [python, "setup.py", "--quiet", "sdist", "--dist-dir", tmp_path],
        cwd=wheel.parent / "tree", capture_output=True, check=False,
    )  # fmt: skip
    assert output.returncode == 0, output.stderr
    (source,) = tmp_path.glob("*.tar.gz")
    with tarfile.open(source) as files:
        archived = {name.partition("/")[2] for name in files.getnames()}
    needed = {name.removeprefix("edgecache/") for name in files_in(wheel) - NATIVE - {PATH_FILE}}
    in_c = {str(path.relative_to(ROOT)) for name in PACKAGES for path in (ROOT / name).rglob("*.[ch]")}
    assert archived >= needed | in_c | {"pyproject.toml", "setup.py", f"packaging/{PATH_FILE}"}


def test_install_from_git_contains_every_file(wheel_from_git: Path) -> None:
    assert files_in(wheel_from_git) == wheel_paths(git("ls-tree", "-r", "--name-only", "HEAD"))


@pytest.mark.usefixtures("dinov2_small")
def test_installed_wheel_shares_features_between_three_nodes(
    python: Path, wheel: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    location, photos = tmp_path / "packages", tmp_path / "photos"
    command = [python, *PIP, "install", *WITHOUT_INDEX, "--no-compile", "--target", location, wheel]
    subprocess.run(command, check=True, capture_output=True)
    photos.mkdir()
    (photos / "photo.jpg").write_bytes(photo(1))
    monkeypatch.setenv("PYTHONPATH", str(location))
    server = forks.ForkServer("edgecache.node.daemon.process", "edgecache.encoder.load", "edgecache.client.client")

    def run(program: str, *words: str) -> str:
        command = [server.python, "-c", with_forked_children(program, server), *words]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout

    imported = run("import edgecache.node.daemon.process as module; print(module.__file__)")
    assert Path(imported).is_relative_to(location)
    shown = run("from edgecache.cli.demo import main; sys.exit(main())", "--exit", "--photos", str(photos))
    assert "2 of 2 lookups by digest returned bit-identical features" in shown


@pytest.mark.soak
@pytest.mark.timeout(600)
def test_fresh_environment_installs_all_node_dependencies(repository: str, tmp_path: Path) -> None:
    commands = tmp_path / "fresh" / "bin"
    subprocess.run([sys.executable, "-m", "venv", commands.parent], check=True, capture_output=True)
    probe = subprocess.run(
        [commands / "pip", "download", "--no-deps", "--retries", "1", "--dest", tmp_path, "ifaddr"],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    if probe.returncode != 0:
        pytest.skip(f"the package index is unreachable: {probe.stderr.splitlines()[-1]}")
    subprocess.run([commands / "pip", "install", "--quiet", repository], check=True, capture_output=True)

    def run(*words: str) -> str:
        return subprocess.run(
            [commands / words[0], *words[1:]], cwd=tmp_path, capture_output=True, text=True, check=True
        ).stdout

    (version,) = {run(command.name, "--version") for command in commands.glob("edgecache*")}
    assert version.startswith("edgecache ")
    np.save(tmp_path / "features.npy", np.eye(4, dtype=np.float32))
    flags = ("--listen", "127.0.0.1:0", "--no-mdns", "--data-dir", str(tmp_path / "data"))
    with subprocess.Popen([commands / "edgecache-node", *flags], stdout=subprocess.PIPE, text=True) as node:
        try:
            assert node.stdout is not None
            url = node.stdout.readline().partition(" ready at ")[2].split()[0]
            run(
                "edgecache",
                "--url",
                url,
                "put",
                "--features",
                "features.npy",
                "--encoder",
                "mine",
                "--version",
                "1",
                "ab" * 32,
            )
            run("edgecache", "--url", url, "get", "--encoder", "mine", "-o", "got.npy", "ab" * 32)
        finally:
            node.terminate()
    assert np.allclose(np.load(tmp_path / "got.npy"), np.eye(4), atol=0.01)

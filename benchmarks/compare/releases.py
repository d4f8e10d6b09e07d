"""Installs earlier commits beside the working tree, with the same dependencies."""

from __future__ import annotations

import re
import site
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

from tests.system.releases import PREVIOUS, VERSIONS, extract_release

ROOT = Path(__file__).parents[2]
LAST_RELEASE = VERSIONS[PREVIOUS]


def find_commit(name: str) -> str:
    """Return the commit of a release's version or of a git revision. Raises `ValueError` if there is none."""
    commits = {version: commit for commit, version in VERSIONS.items()}
    command = ["git", "rev-parse", "--verify", "--end-of-options", commits.get(name, name) + "^{commit}"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if result.returncode:
        raise ValueError(
            f"{name!r} is not in the git history. Name a commit or a release, such as {LAST_RELEASE}. "
            "In a shallow clone, run git fetch --unshallow."
        )
    return result.stdout.strip()


def read_version(python: Path) -> str:
    """Return the version of the edgecache that is installed for `python`."""
    command = [python, "-c", "from importlib.metadata import version; print(version('edgecache'))"]
    return subprocess.check_output(command, cwd=python.parent, text=True).strip()


def parse_version(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


def install(commit: str) -> Path:
    """Return the Python of an environment that has `commit`, with its commands and C extensions."""
    directory = ROOT / ".venv/releases" / f"{commit[:12]}-{sys.implementation.cache_tag}"
    python = directory / "bin/python"
    if (directory / "ready").exists():
        return python
    print(f"Installing {commit[:7]} in {directory}", flush=True)
    venv.create(directory, clear=True, symlinks=True)
    # Python ignores the .pth files in directories that a .pth file adds, so the working tree stays out of reach.
    (packages,) = directory.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text("\n".join(site.getsitepackages()))
    with tempfile.TemporaryDirectory() as source:
        extract_release(commit, Path(source))
        options = "--quiet", "--disable-pip-version-check", "--no-deps", "--ignore-installed"
        subprocess.run([python, "-m", "pip", "install", *options, f"{source}/release/edgecache"], check=True)
    (directory / "ready").touch()
    return python

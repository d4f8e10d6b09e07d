"""Keeps the tests, and the programs that they start, from writing to the developer's home directory."""

import atexit
import os
import shutil
import tempfile

# Models and packages take too long to download for every run.
DOWNLOAD_CACHES = {"HF_HOME": "huggingface", "TORCH_HOME": "torch", "PIP_CACHE_DIR": "pip", "UV_CACHE_DIR": "uv"}
REDIRECTED = {"XDG_CACHE_HOME": "cache", "XDG_DATA_HOME": "data", "MPLCONFIGDIR": "matplotlib"}


def redirect():
    """Point the variables at a directory that is deleted at exit. Parallel workers inherit and share it."""
    if "PYTEST_XDIST_WORKER" in os.environ:
        return
    cache = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    for variable, name in DOWNLOAD_CACHES.items():
        os.environ.setdefault(variable, os.path.join(cache, name))
    directory = tempfile.mkdtemp(prefix="edgecache-tests-")
    for variable, name in REDIRECTED.items():
        os.environ[variable] = os.path.join(directory, name)
    atexit.register(_remove, directory, os.getpid())


def _remove(directory, owner):
    if os.getpid() == owner:  # A forked child may run the exit handlers too.
        shutil.rmtree(directory, ignore_errors=True)

"""Public names resolve lazily, without importing heavy dependencies."""

from __future__ import annotations

import subprocess
import sys

import edgecache
import pytest


def test_every_exported_name_resolves() -> None:
    assert all(getattr(edgecache, name).__name__ == name for name in edgecache.__all__)
    assert issubclass(edgecache.InvalidValue, edgecache.EdgeCacheError)


def test_unknown_attribute_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Cache'"):
        _ = edgecache.Cache


def test_importing_an_error_class_does_not_load_the_client() -> None:
    # Commands import the package before they can install a Ctrl-C handler.
    program = "import sys, edgecache; edgecache.InvalidValue; print('aiohttp' in sys.modules, 'torch' in sys.modules)"
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert output.split() == ["False", "False"]

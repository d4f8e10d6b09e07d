"""Fixtures and wrappers for the tests of cached functions."""

import os
from pathlib import Path

import edgecache
import pytest
from edgecache import SyncClient
from PIL import Image

from tests.client.shared_node import url as url
from tests.integrations.fake_client import FakeClient


@pytest.fixture
def cache(url):
    with SyncClient(url) as client:
        yield client


@pytest.fixture
def photos(tmp_path):
    paths = [str(tmp_path / name) for name in ("a.png", "b.png")]
    for path in paths:
        Image.frombytes("RGB", (8, 8), os.urandom(192)).save(path)
    return paths


@pytest.fixture(autouse=True)
def environment(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("edgecache.client.read_through.read_through.FETCH_TIMEOUT_MIN_S", 30)
    Path("frame.jpg").write_text("red")


def wrap(function=lambda *_, **__: 1, **options):
    """Return a cached `function` and the list of first arguments that it has computed."""
    calls = []

    def spy(image, *args, **kwargs):
        calls.append(image)
        return function(image, *args, **kwargs)

    return edgecache.cached(spy, **{"name": "model", "version": "1", "client": FakeClient(), **options}), calls


def bypasses(function):
    return " ".join(edgecache.cache_info(function).bypasses)

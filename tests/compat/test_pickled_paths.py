"""What a program of any release has pickled still loads. `tests/system/released/pickles.py` made the recordings."""

import base64
import json
import pickle
import tarfile
from importlib import import_module

import edgecache
import pytest
import torch
from edgecache.compat.pickled_paths import MOVED

from tests.system.releases import ARCHIVES, since


def read_recording(release):
    with tarfile.open(ARCHIVES / f"{release}.tar.xz") as tar:
        return json.load(tar.extractfile("pickles.json"))


def resolve(path):
    module, _, name = f"edgecache.{path}".rpartition(".")
    return getattr(import_module(module), name)


@pytest.mark.parametrize("old", MOVED)
def test_moved_path_resolves_to_the_current_object(old):
    assert resolve(old) is resolve(MOVED[old])


def test_other_old_paths_are_gone():
    with pytest.raises(ModuleNotFoundError):
        import_module("edgecache.node.client.client")


@pytest.mark.parametrize("release", since("09a2fa1"))
def test_pickles_of_a_release_work(release):
    recording = read_recording(release)
    assert all(map(resolve, recording["paths"]))
    saved = {name: pickle.loads(base64.b64decode(data)) for name, data in recording["pickles"].items()}  # noqa: S301
    with saved["client"] as client:
        assert isinstance(client, edgecache.SyncClient)
    assert saved["function"]([1.0, 2.0]) == 1.5
    module, pixels = saved["module"], torch.ones(1, 3, 4, 4)
    with torch.no_grad():
        assert torch.equal(module(pixels), torch.nn.functional.conv2d(pixels, module.weight, module.bias))
    assert isinstance(edgecache.cache_info(module), edgecache.CacheInfo)
    assert saved["features"].array.tolist() == [[1.0] * 8] * 2

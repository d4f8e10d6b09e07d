"""What a program of any release has pickled still loads. `tests/system/released/pickles.py` made the recordings."""

import base64
import json
import pickle
import tarfile
from importlib import import_module

import edgecache
import pytest
import torch
from edgecache.compat.pickled_paths import FIXED, MOVED
from edgecache.integrations.packing import CachedResult, pack, unpack

from tests.system.releases import ARCHIVES, since


def read_recording(release):
    with tarfile.open(ARCHIVES / f"{release}.tar.xz") as tar:
        return json.load(tar.extractfile("pickles.json"))


def resolve(path):
    module, _, name = f"edgecache.{path}".rpartition(".")
    return getattr(import_module(module), name)


@pytest.mark.parametrize("fixed", FIXED)
def test_definition_is_pickled_by_its_fixed_path(fixed):
    definition = resolve(FIXED[fixed])
    assert f"{definition.__module__}.{definition.__qualname__}" == f"edgecache.{fixed}"
    assert pickle.loads(pickle.dumps(definition)) is definition  # noqa: S301


@pytest.mark.parametrize("old", MOVED)
def test_moved_path_resolves_to_the_current_object(old):
    assert resolve(old) is resolve(MOVED[old])


@pytest.mark.parametrize("module", ["node.client.client", "client.integrations.packing", "client.pipeline"])
def test_other_old_paths_are_gone(module):
    with pytest.raises(ModuleNotFoundError):
        import_module(f"edgecache.{module}")


def test_fixed_module_has_only_the_names_in_pickles():
    assert not hasattr(import_module("edgecache.client.integrations.model_cache"), "ModelCache")


def test_stored_result_finds_a_type_by_its_fixed_path():
    info = edgecache.CacheInfo(1, 2, 0.5, {})
    assert unpack(pack(CachedResult(info, 1.0))).value == info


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

"""What a program pickles now outlasts a move of our code, and also loads in the latest release."""

import base64
import json
import os
import pickle
import pickletools
import subprocess
import sys

import edgecache
import pytest
import torch
from edgecache.compat.pickled_paths import FIXED

from tests.system.released.pickles import describe_pickles
from tests.system.releases import PREVIOUS, extract_release

LOAD = """
import base64, json, pickle, sys, edgecache, torch
assert "release" in edgecache.__file__
saved = {name: pickle.loads(base64.b64decode(data)) for name, data in json.load(sys.stdin).items()}
with torch.no_grad():
    saved["module"](torch.linspace(0, 1, 3 * 16 * 16).reshape(1, 3, 16, 16))
print(saved["function"]([1.0, 2.0]), edgecache.cache_info(saved["module"]).bypasses)
"""


def is_lasting(path):
    module = path.rpartition(".")[0]
    package = module.rpartition(".")[0]
    return not module or package in ("client", "protocol") or path in FIXED


def pickle_rarer_objects():
    """Return the pickles of what `describe_pickles` omits, because the earliest releases lack it."""
    method = edgecache.cached(json.JSONEncoder.encode, name="json", version="1").__get__(json.JSONEncoder())
    objects = {
        "declared": edgecache.cached(torch.nn.Linear(2, 2).eval(), name="mine", version="1"),
        "method": method.__func__,
        "public functions": [edgecache.cached, edgecache.cache_info, edgecache.prepare_chat, edgecache.vision_cache],
        "public types": [edgecache.Cached, edgecache.VisionCache],
        "default client": edgecache.SyncClient(),
    }
    return {name: pickle.dumps(value, protocol=2) for name, value in objects.items()}


def list_paths(data):
    """Return the paths within edgecache that a pickle of protocol 2 names."""
    names = [argument for opcode, argument, _ in pickletools.genops(data) if opcode.name == "GLOBAL"]
    return [name.replace(" ", ".").removeprefix("edgecache.") for name in names if name.startswith("edgecache")]


@pytest.fixture
def recording(nodes):
    return describe_pickles(nodes.start("--no-encoder", "--no-mdns").url)


def test_pickles_name_only_public_or_fixed_paths(recording):
    paths = set(recording["paths"])
    for data in pickle_rarer_objects().values():
        paths.update(list_paths(data))
    assert [path for path in paths if not is_lasting(path)] == []


def test_latest_release_loads_new_pickles(recording, tmp_path):
    rarer = {name: base64.b64encode(data).decode() for name, data in pickle_rarer_objects().items()}
    output = subprocess.check_output(
        [sys.executable, "-c", LOAD],
        input=json.dumps(recording["pickles"] | rarer),
        env=os.environ | extract_release(PREVIOUS, tmp_path),
        cwd=tmp_path,
        text=True,
    )
    assert output == "1.5 {}\n"

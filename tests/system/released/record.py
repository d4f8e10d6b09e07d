"""Records what a release stores, as `COMMIT.tar.xz` in this directory.

    python -m tests.system.released.record COMMIT

The node and the client both run that commit's code. `test_released.py` describes the archive, and repeats this
module's `describe_entries` and `call_cached_functions` with the current code, so their inputs must not change.
"""

import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from hashlib import sha256
from pathlib import Path

import edgecache
import numpy as np

from tests.system.nodes import Nodes, until
from tests.system.released.pickles import describe_pickles

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
FLAGS = ("--cluster", "released", "--no-mdns", "--peer-listen", "127.0.0.1:0", "--no-encoder")
MINE = {"encoder": "mine", "version": "2"}
NAMESPACE = "the-namespace-of-the-released-fixtures"
ENTRIES = ("float32", "float16", "bfloat16", "int8", "channels", "note", "overwritten")


def digest(name):
    return sha256(name.encode()).hexdigest()


def features(seed, shape=(4, 32)):
    return np.random.default_rng(seed).standard_normal(shape, dtype=np.float32)


def describe_entries(url):
    """Return what a client sees of each kind of entry."""

    def describe(found):
        note = {name: np.asarray(value).tolist() for name, value in (found.note or {}).items()}
        return [sha256(found.array.tobytes()).hexdigest(), str(found.dtype), str(found.codec), note]

    with edgecache.SyncClient(url) as cache, edgecache.SyncClient(url, namespace=NAMESPACE) as private:
        return {name: describe(cache.get(digest(name), **MINE)) for name in ENTRIES} | {
            "name": describe(cache.get("name:door", **MINE)),
            "namespace": describe(private.get("name:door", **MINE)),
            "link": describe(cache.get(digest("next frame"), reuse=0.99, **MINE)),
        }


def call_cached_functions(url, directory):
    """Return the hash of each call's result, and whether it had to be computed."""
    import torch
    from PIL import Image

    def embed(value, scale):
        time.sleep(0.05)  # A faster function would bypass the cache.
        return scale * features(0, (len(value) if isinstance(value, np.ndarray) else 2, 32))

    (file := directory / "input.bin").write_bytes(bytes(range(256)))
    pixels = np.arange(3 * 8 * 8 * 3).astype(np.uint8).reshape(3, 8, 8, 3)
    calls = {
        "file": (file, {}),
        "array": (pixels[0], {}),
        "image": (Image.fromarray(pixels[0]), {}),
        "tensor": (torch.tensor(pixels[0]), {}),
        "nested": ({"text": "a cat", "values": [1, 2.5, None, b"bytes", (True,)]}, {}),
        "batch": (pixels, {"batched": True}),
        "quantized": (pixels[0], {"exact": False}),
    }
    module = torch.nn.Sequential(torch.nn.Conv2d(3, 4, 3), torch.nn.AdaptiveAvgPool2d(2)).eval()
    for parameter in module.parameters():
        parameter.data.copy_(torch.arange(parameter.numel()).reshape(parameter.shape) % 7 - 3)

    def summarize(wrapper, result):
        return [sha256(np.asarray(result).tobytes()).hexdigest(), edgecache.cache_info(wrapper).hits == 0]

    results = {}
    with edgecache.SyncClient(url) as cache:
        for name, (argument, options) in calls.items():
            # Releases up to 0.11.0 did not record the code of a helper, such as `features`.
            wrapper = edgecache.cached(embed, name=name, version="1", client=cache, check_code=False, **options)
            results[name] = summarize(wrapper, wrapper(argument, scale=2.0))
        module = edgecache.cached(module, client=cache)
        with torch.no_grad():
            output = module(torch.tensor(pixels[:1]).permute(0, 3, 1, 2).float())
        results[f"module on torch {torch.__version__.partition('+')[0]}"] = summarize(module, output)
    return results


def _store_entries(url):
    import torch

    with edgecache.SyncClient(url) as cache, edgecache.SyncClient(url, namespace=NAMESPACE) as private:
        cache.put(digest("outdated"), features(0), encoder="mine", version="1")
        until(lambda: not cache.stats()["cloud_pending"], "the upload, which the invalidation would cancel")
        cache.invalidate("mine", "2")
        cache.put(digest("float32"), features(1), exact=True, **MINE)
        cache.put(digest("float16"), features(2).astype(np.float16), exact=True, **MINE)
        cache.put(digest("bfloat16"), torch.tensor(features(3)).bfloat16(), exact=True, **MINE)
        unequal = features(5, (48, 32)) * np.float32([300] + [1] * 31)
        for name, array in {"int8": features(4), "channels": unequal}.items():  # A put would not quantize 32 columns.
            cache.encode(name.encode(), encode=lambda _, array=array: array, min_fidelity=0.99, **MINE)
        cache.put(digest("note"), features(6), note={"grid": np.array([1, 2, 2]), "kind": "tile"}, **MINE)
        cache.put(digest("overwritten"), features(7), **MINE)
        cache.put(digest("deleted"), features(8), **MINE)
        cache.put("name:door", features(9), **MINE)
        private.put("name:door", features(10), **MINE)
        cache.link(digest("next frame"), digest("int8"), promise=0.99, **MINE)


def _record(home):
    nodes, expected = Nodes(home), {}
    (home / "cloud").mkdir()
    flags = *FLAGS, "--disk", "16MiB", "--data-dir", str(home / "data"), "--cloud", f"file://{home}/cloud"
    has_write_log = hasattr(edgecache.SyncClient, "clear")
    paths = [f"{digest(name)}?encoder=mine" for name in (*ENTRIES, "deleted")]
    paths.append(f"{digest('outdated')}?encoder=mine&version=1")

    def restart(node=None):
        if node:
            time.sleep(3)  # Lets the uploads finish.
            assert node.terminate() == 0
        node = nodes.start(*flags)
        until(lambda: node.get("/readyz").status == 200, "the node to serve")
        return node

    try:
        _store_entries((node := restart()).url)
        node = restart(node)
        if has_write_log:
            shutil.copytree(home / "cloud", home / "stale-cloud")
        with edgecache.SyncClient(node.url) as cache:
            cache.put(digest("overwritten"), features(11), **MINE)
            cache.forget(digest("deleted"), **MINE)
            if has_write_log:
                cache.label(digest("float32"), name="door/1.jpg", camera="door", time=1_700_000_000, **MINE)
                cache.put(digest("before"), features(12), encoder="cleared", version="1")
                cache.clear("cleared")
                cache.put(digest("after"), features(13), encoder="cleared", version="1")
                paths += [f"{digest(name)}?encoder=cleared&version=1" for name in ("before", "after")]
                call_cached_functions(node.url, home)
        node = restart(node)
        responses = {path: node.get(path) for path in (f"/v1/features/{path}" for path in paths)}
        expected["expected.json"] = {
            path: sha256(response.body).hexdigest() if response.status == 200 else None
            for path, response in responses.items()
        }
        expected["entries.json"] = describe_entries(node.url)
        if has_write_log:
            expected["cached.json"] = call_cached_functions(node.url, home)
            assert not any(was_computed for _, was_computed in expected["cached.json"].values())
        assert node.terminate() == 0
        expected["pickles.json"] = describe_pickles(nodes.start(*FLAGS).url)
    finally:
        nodes.kill_all()
    (home / "data" / "cloud.txt").unlink(missing_ok=True)  # It holds the temporary path.
    for name, content in expected.items():
        (home / name).write_text(json.dumps(content, indent=1))
    return [name for name in ("data", "cloud", "stale-cloud", *expected) if (home / name).exists()]


def _without_owner(member):
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return member


def main(commit, directory=None):
    if directory is None:  # Unpack the release, and run again with it.
        with tempfile.TemporaryDirectory() as directory:
            with tarfile.open(fileobj=io.BytesIO(subprocess.check_output(["git", "archive", commit], cwd=ROOT))) as tar:
                tar.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.2 has no filters.
                tar.extractall(Path(directory, "edgecache"))
            command = [sys.executable, "-m", __spec__.name, commit, directory]
            subprocess.run(command, cwd=ROOT, env=os.environ | {"PYTHONPATH": directory}, check=True)
        return
    assert Path(edgecache.__file__).is_relative_to(directory), edgecache.__file__
    names = _record(Path(directory))
    with tarfile.open(HERE / f"{commit}.tar.xz", "w:xz") as tar:
        for name in names:
            tar.add(Path(directory, name), name, filter=_without_owner)


if __name__ == "__main__":
    main(*sys.argv[1:])

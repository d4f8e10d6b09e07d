"""Pickles what a program can save. The files belong to users, so the classes that they name count as stored data."""

import base64
import io
import pickle
import statistics
import tempfile

import edgecache
import numpy as np

A, B = "aa" * 32, "bb" * 32
MINE = {"encoder": "mine", "version": "1"}
# These also hold classes of transformers, which does not load the pickles of its other releases.
ONLY_PATHS = ("llava", "tower output")


def describe_pickles(url):
    """Return the pickles in base64 by name, and the paths within edgecache that they name."""
    pickles, paths = {}, set()

    class PathRecorder(pickle.Unpickler):
        def find_class(self, module, name):
            if module.startswith("edgecache."):
                paths.add(f"{module}.{name}".removeprefix("edgecache."))
            return super().find_class(module, name)

    with edgecache.SyncClient(url) as client:
        for name, value in _make_objects(client, url).items():
            data = pickle.dumps(value)
            PathRecorder(io.BytesIO(data)).load()
            if name not in ONLY_PATHS:
                pickles[name] = base64.b64encode(data).decode()
    return {"pickles": pickles, "paths": sorted(paths)}


def _make_objects(client, url):
    import torch
    from PIL import Image

    pixels = torch.linspace(0, 1, 3 * 16 * 16).reshape(1, 3, 16, 16)
    function = edgecache.cached(statistics.fmean, name="mean", version="1", client=client)
    module = edgecache.cached(torch.nn.Conv2d(3, 2, 3).eval(), client=client)
    llava = edgecache.cached(_make_llava(), client=client)
    with torch.no_grad():
        for _ in range(3):
            function([1.0, 2.0])
            module(pixels)
            tower_output = llava.model.get_image_features(pixels)
    for digest in A, B:
        client.put(digest, np.ones((2, 8), np.float32), **MINE)
    camera = edgecache.SyncClient(url, encode=lambda image: np.ones((2, 8), np.float32), **MINE)
    with camera, tempfile.TemporaryDirectory() as folder:
        Image.new("RGB", (32, 32)).save(f"{folder}/door.jpg")
        frame, reuse_stats = next(iter(camera.watch(folder))), camera.stream("door").stats
    return {
        "client": client,
        "function": function,
        "module": module,
        "llava": edgecache.cached(_make_llava(), client=client),  # transformers cannot pickle one that has run.
        "tower output": tower_output,
        "cache_info": edgecache.cache_info(function),
        "features": client.get(A, **MINE),
        "view": client.get(A, copy=False, **MINE),
        "kept": client.get(A, copy=False, **MINE).kept,
        "batch": client.get_many([A, B], **MINE),
        "location": client.held(A, **MINE),
        "similar": client.similar(A, **MINE),
        "entries": list(client.entries()),
        "reuse_stats": reuse_stats,
        "frame": frame,
        "refused": _catch(client.encode, b"not an image"),
        "no node": _catch(edgecache.SyncClient("http://127.0.0.1:1").get, A),
    }


def _make_llava():
    import transformers

    small = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}
    vision = transformers.CLIPVisionConfig(image_size=16, patch_size=8, **small)
    text = transformers.LlamaConfig(vocab_size=16, **small)
    config = transformers.LlavaConfig(vision_config=vision, text_config=text, image_token_index=9, image_seq_length=4)
    return transformers.LlavaForConditionalGeneration(config).eval()


def _catch(call, argument):
    try:
        call(argument)
    except edgecache.EdgeCacheError as error:
        return error
    raise AssertionError(f"{call.__name__} has succeeded")

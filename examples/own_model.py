"""Embed images with a Hugging Face model, computing each one once across all devices.

    python examples/own_model.py docs/photos/*.jpg

It needs the `hf` extra, and uses the node at EDGECACHE_URL or else the one on this device. See docs/functions.md.
"""

import argparse
import functools
from pathlib import Path

import edgecache
from PIL import Image, ImageOps


@functools.cache
def load_model(name):
    """Load the model on the first miss, so that a run with only hits never imports torch."""
    from transformers import AutoImageProcessor, AutoModel

    return AutoImageProcessor.from_pretrained(name), AutoModel.from_pretrained(name).requires_grad_(False)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("images", nargs="+", type=Path, metavar="IMAGE")
    parser.add_argument("--model", default="facebook/dinov2-small", help="the ID or directory of a vision transformer")
    parser.add_argument("--version", default="1", help="change this whenever the embeddings change")
    arguments = parser.parse_args()

    # The name identifies the model, so a device that lacks its directory still hits.
    @edgecache.cached(name=arguments.model, version=arguments.version, ignore="arguments.model")
    def embed(path):
        processor, model = load_model(arguments.model)
        with Image.open(path) as image:
            inputs = processor(ImageOps.exif_transpose(image).convert("RGB"), return_tensors="pt")
        return model(**inputs).last_hidden_state[0, 0].numpy()  # the class token

    for path in arguments.images:
        embedding = embed(path)
        print(f"{path}: {len(embedding)} values, starting with {embedding[:3]}")
    info = edgecache.cache_info(embed)
    print(f"{info.hits} hits, {info.misses} misses")


if __name__ == "__main__":
    main()

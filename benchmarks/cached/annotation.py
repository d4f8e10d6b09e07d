"""Measures what `edgecache run` saves an annotation tool, and what it costs a program whose images never repeat.

    make .venv/suites/ready
    export PYTHONPATH=.venv/suites/site-packages
    python -m benchmarks.cached.annotation sam PHOTOS --images 1
    python -m benchmarks.cached.annotation sam2 PHOTOS --images 20
    python -m benchmarks.cached.annotation stream PHOTOS --images 100

Each run is a new process with one thread. Times are CPU times, and those of SAM include the node's.

`sam` and `sam2` run real weights on crops of the photographs, once plainly and twice under `edgecache run`. The node
has the private node's 256 MiB of memory and 1 GiB of disk. In `stream`, timm's ResNet-18 gets frames that never repeat,
and is timed once storing has stopped.
"""

import argparse
import copy
import hashlib
import json
import subprocess
import sys
import time
from pathlib import Path

import numpy as np

from benchmarks.support import servers
from benchmarks.support.images import PER_PHOTOGRAPH, photographs

# From the names of the encoder's weights in transformers to those in segment-anything.
RENAMES = {
    "vision_encoder.": "",
    "layers.": "blocks.",
    "projection": "proj",
    "neck.conv1": "neck.0",
    "neck.layer_norm1": "neck.1",
    "neck.conv2": "neck.2",
    "neck.layer_norm2": "neck.3",
    "layer_norm": "norm",
}


def load_sam():
    """Return the encoder, and a function from a photograph to its embedding."""
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file
    from segment_anything import SamPredictor, sam_model_registry

    weights = {}
    for name, weight in load_file(hf_hub_download("facebook/sam-vit-base", "model.safetensors")).items():
        if name.startswith("vision_encoder."):
            for old, new in RENAMES.items():
                name = name.replace(old, new)
            weights[name] = weight
    predictor = SamPredictor(sam_model_registry["vit_b"]())
    predictor.model.image_encoder.load_state_dict(weights)

    def embed(photo):
        predictor.set_image(photo)
        return predictor.features

    return predictor.model.image_encoder, embed


def load_sam2():
    """Return the encoder, and a function from a photograph to the masks of a click."""
    from transformers import Sam2Model, Sam2Processor

    model = Sam2Model.from_pretrained("facebook/sam2.1-hiera-tiny")
    processor = Sam2Processor.from_pretrained("facebook/sam2.1-hiera-tiny")

    def segment(photo):
        return model(**processor(images=photo, input_points=[[[[100, 100]]]], return_tensors="pt")).pred_masks

    return model.vision_encoder, segment


def annotate(name, photos):
    encoder, process = load_sam() if name == "sam" else load_sam2()
    stamps = []
    encoder.register_forward_pre_hook(lambda *_: stamps.append(-time.process_time()))
    encoder.register_forward_hook(lambda *_: stamps.append(time.process_time()))
    digests = [hashlib.sha256(process(photo).numpy().tobytes()).hexdigest() for photo in photos]
    return {"encoder_s": sum(stamps), "digests": digests}


def stream(photos, count):
    """Alternate between a found encoder whose allowance is spent and an uncached copy."""
    import timm
    import torch

    model = timm.create_model("resnet18.a1_in1k", pretrained=True, features_only=True).eval()
    models = [("encoder_s", model), ("plain_s", copy.deepcopy(model))]
    times = {"encoder_s": 0.0, "plain_s": 0.0}
    for index in range(-8, count):  # The first frames spend the allowance.
        frame = torch.tensor(photos[index % len(photos)]).permute(2, 0, 1).contiguous()[None] / 255
        frame += torch.randn_like(frame) / 255
        models.reverse()
        for label, each in models:
            started = time.process_time()
            each(frame)
            if index >= 0:
                times[label] += time.process_time() - started
    return times


def run_program(options):
    import torch

    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    crops = photographs(options.photos)
    photos = [np.array(crop) for start in range(PER_PHOTOGRAPH) for crop in crops[start::PER_PHOTOGRAPH]]
    if options.job == "stream":
        return stream(photos, options.images)
    return annotate(options.job, photos[: options.images])


def measure(node=None):
    """Run the program, under `edgecache run` if there is a `node`."""
    command = [sys.executable, "-m", __spec__.name, *sys.argv[1:], "--program"]
    if node is None:
        return json.loads(subprocess.check_output(command))
    launcher = [Path(sys.executable).with_name("edgecache"), "run", "--url", f"http://127.0.0.1:{node.http[1]}"]
    before_s = node.processor_s()
    result = json.loads(subprocess.check_output([*launcher, *command]))
    result["node_s"] = node.processor_s() - before_s
    return result


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("job", choices=["sam", "sam2", "stream"])
    parser.add_argument("photos", type=Path, help="a directory of photographs")
    parser.add_argument("--images", type=int, default=2)
    parser.add_argument("--program", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.program:
        print(json.dumps(run_program(options)))
        return
    if options.job == "stream":
        with servers.node("--disk", "0", memory="64MiB") as node:
            result = measure(node)
        loss = result["encoder_s"] / result["plain_s"] - 1
        print(f"{1000 * result['plain_s'] / options.images:.0f} ms per frame; {loss:.1%} lost after storing stopped")
        print(f"The node took {result['node_s'] / result['plain_s']:.1%} more, including idle time and first stores")
        return
    import edgecache

    plain = measure()
    print(f"Plain: {plain['encoder_s'] / options.images:.2f} s per image", flush=True)
    with servers.node("--disk", "1GiB", memory="256MiB") as node:
        for label in "First", "Second":
            result = measure(node)
            assert result["digests"] == plain["digests"]
            result["encoder_s"] += result["node_s"]
            saved = 1 - result["encoder_s"] / plain["encoder_s"]
            print(f"{label} run: {result['encoder_s'] / options.images:.2f} s per image, {saved:.1%} saved", flush=True)
        with edgecache.SyncClient(f"http://127.0.0.1:{node.http[1]}") as client:
            disk = client.stats()["tiers"]["disk"]
    print(f"Disk: {disk['used_bytes'] / options.images / 1e6:.1f} MB per image, {disk['evictions']} evictions")


if __name__ == "__main__":
    main()

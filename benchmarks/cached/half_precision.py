"""Measures SmolVLM's tower in bfloat16, in torch and with `runtime="native"`. Writes benchmarks/README.md.

    python -m benchmarks.cached.half_precision [--quick] [--print]

The two take turns on one tile of each photograph, with torch's default threads. Every native call is a whole miss.
"""

import argparse
import copy
import io
import tempfile
from pathlib import Path
from statistics import median

import edgecache
import torch
from edgecache.encoder.runtimes.processor import describe_arithmetic
from PIL import Image
from transformers import AutoModelForImageTextToText, AutoProcessor

from benchmarks.encoders.miss import PHOTOS, make_jpegs
from benchmarks.jobs.indexing import LOOPBACK
from benchmarks.jobs.texts import time_call
from benchmarks.support import cpu_tables, report
from benchmarks.support.users import become_new_user
from tests.system.nodes import Nodes

WRITER = "python -m benchmarks.cached.half_precision"
MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"


@torch.no_grad()
def measure(client, count):
    processor = AutoProcessor.from_pretrained(MODEL).image_processor
    plain = AutoModelForImageTextToText.from_pretrained(MODEL, dtype="bfloat16").model.vision_model
    exact = copy.deepcopy(plain).float()
    native = edgecache.cached(copy.deepcopy(plain), client=client, runtime="native")
    times_s, cosines = {native: [], plain: []}, {native: [], plain: []}
    for file in make_jpegs(PHOTOS, count + 1):
        inputs = processor([Image.open(io.BytesIO(file))], do_image_splitting=False, return_tensors="pt")
        pixels = inputs["pixel_values"][0].bfloat16()  # (1, 3, 512, 512)
        expected = exact(pixels.float()).last_hidden_state
        for tower in (native, plain):
            elapsed_s, output = time_call(tower, pixels)
            times_s[tower].append(elapsed_s)
            cosines[tower].append(torch.cosine_similarity(output.last_hidden_state.float(), expected, dim=-1))
    assert edgecache.cache_info(native).native_misses == count + 1, "some calls hit, or ran in torch"
    native_s, plain_s = times_s[native][1:], times_s[plain][1:]  # The first call packs the weights.
    return {
        "**Native**": report.seconds(median(native_s)),
        "torch": f"{report.seconds(median(plain_s))}, {report.compute_speedup(native_s, plain_s):.2f}×",
        "First call: native, torch": ", ".join(report.seconds(values[0]) for values in times_s.values()),
        "Mean token cosine: native, torch": ", ".join(f"{torch.cat(values).mean():.4f}" for values in cosines.values()),
        "bfloat16 instructions": "Yes" if "bf16" in describe_arithmetic() else "No",
    }


def main():
    parser = argparse.ArgumentParser(prog=WRITER, description=__doc__)
    report.add_output_options(parser)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        become_new_user(Path(scratch, "user"))
        nodes = Nodes(Path(scratch))
        try:
            with edgecache.SyncClient(nodes.start("--no-encoder", "--memory", "256MiB", *LOOPBACK).url) as client:
                figures = measure(client, 1 if options.quick else 3)
        finally:
            nodes.kill_all()
    title = "Wall time of the tower in bfloat16, for one tile"
    cpu_tables.publish(WRITER, title, figures, ["torch", "transformers"], is_written=report.is_written(options))


if __name__ == "__main__":
    main()

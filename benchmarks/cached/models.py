"""Measures `cached` on real models: the plain model, a miss and a hit, alternating in one process.

    python -m benchmarks.cached.models [--rounds N] [MODEL ...]

Every round uses new crops of real photographs. The miss includes its background write, and the hit comes from a node on
this machine. The first round, which fingerprints the model and tests its batches, is reported separately.
"""

from __future__ import annotations

import argparse
import copy
import random
import statistics
import tempfile
import time
from pathlib import Path
from typing import Any

import edgecache
import torch
from PIL import Image
from transformers import AutoImageProcessor, AutoModel

from benchmarks.support.report import Table, provenance, seconds
from benchmarks.support.users import become_new_user
from tests.integrations.fake_client import settled
from tests.system.nodes import Nodes

MODELS = ["facebook/dinov2-small", "microsoft/resnet-50"]
PHOTOS = sorted((Path(__file__).parents[2] / "docs" / "photos").glob("*.jpg"))
BATCH_SIZES = (1, 8)


def random_crop(rng: random.Random) -> Image.Image:
    photo = Image.open(rng.choice(PHOTOS)).convert("RGB")
    left, top, right, bottom = (rng.randrange(40) for _ in range(4))
    return photo.crop((left, top, photo.width - right, photo.height - bottom))


def timed(model: Any, pixels: torch.Tensor) -> tuple[float, torch.Tensor]:
    started = time.perf_counter()
    output = model(pixels).last_hidden_state
    settled()
    return time.perf_counter() - started, output


@torch.no_grad()
def measure(name: str, client: edgecache.SyncClient, rounds: int) -> list[list[str]]:
    """Return one table row per batch size."""
    processor, loaded = AutoImageProcessor.from_pretrained(name), AutoModel.from_pretrained(name)
    plain, model = copy.deepcopy(loaded), edgecache.cached(copy.deepcopy(loaded), client=client)
    rng, rows = random.Random(0), []
    for size in BATCH_SIZES:
        timings = []
        for _ in range(rounds + 1):
            pixels = processor([random_crop(rng) for _ in range(size)], return_tensors="pt").pixel_values
            times, outputs = zip(*(timed(each, pixels) for each in (plain, model, model)), strict=True)
            assert all(torch.equal(output, outputs[0]) for output in outputs)
            timings.append(times)
        plain_s, miss_s, hit_s = map(statistics.median, zip(*timings[1:], strict=True))
        miss, hit = f"{seconds(miss_s)} ({miss_s / plain_s - 1:+.0%})", f"{seconds(hit_s)} ({plain_s / hit_s:.1f}×)"
        rows.append([name, str(size), seconds(plain_s), miss, hit, seconds(timings[0][1])])
    info = edgecache.cache_info(model)
    assert info.hits == info.misses == sum(BATCH_SIZES) * (rounds + 1), info
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("models", nargs="*", metavar="MODEL", default=MODELS)
    parser.add_argument("--rounds", type=int, default=15)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        become_new_user(Path(directory, "user"))
        nodes = Nodes(Path(directory))
        try:
            with edgecache.SyncClient(nodes.start("--no-encoder", "--no-mdns", "--memory", "256MiB").url) as client:
                rows = [row for name in options.models for row in measure(name, client, options.rounds)]
        finally:
            nodes.kill_all()
    headings = ["Model", "Batch", "Plain", "Miss", "Hit", "First call"]
    print(Table(f"Median of {options.rounds} calls, float32", headings, rows).markdown())
    print(provenance("python -m benchmarks.cached.models", time.strftime("%Y-%m-%d"), {}))


if __name__ == "__main__":
    main()

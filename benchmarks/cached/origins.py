"""Measures what it costs a hit to check the code and the variables that a cached function reads.

    python -m benchmarks.cached.origins [--rounds N] [--no-model]

Each figure is the median CPU time of all the client's threads, in rounds in which the two columns take turns. Small
programs are compared with `check_code=False`, and the target is a median of at most twice that. A global dinov2-small
is compared with its forward pass, and the target is at most 6%. The exit status is 1 if either is missed.
"""

from __future__ import annotations

import argparse
import dataclasses
import functools
import logging
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import edgecache
import numpy as np
from PIL import Image

from benchmarks.support import images, report, servers

SMALL_RATIO_MAX = 2.0
MODEL_RATIO_MAX = 0.06
PHOTO = str(images.BUNDLED / "hubble_deep_field.jpg")

Embed = Callable[[str], object]


@dataclasses.dataclass
class Settings:
    size: int = 4
    output: str = "results"

    def area(self) -> int:
        return self.size**2


def read_pixels(path: str, size: int) -> np.ndarray:
    with Image.open(path) as image:
        return np.asarray(image.resize((size, size)), np.float32).ravel()


def build_small_programs() -> dict[str, Embed]:
    arguments, settings, seen = argparse.Namespace(size=4, jobs=8), Settings(), []
    load = functools.cache(lambda: np.ones(48, np.float32))

    def log_and_count(path: str) -> object:
        logging.getLogger(__name__).info("%s with %d jobs", path, arguments.jobs)
        seen.append(path)
        return read_pixels(path, 4)

    return {
        "A helper": lambda path: read_pixels(path, 4),
        "An option": lambda path: read_pixels(path, arguments.size),
        "A dataclass and its method": lambda path: read_pixels(path, settings.size) / settings.area(),
        "A lazily loaded model": lambda path: read_pixels(path, 4) * load(),
        "A log and a counter": log_and_count,
    }


def build_large_programs() -> dict[str, Embed]:
    labels = {number: f"label {number}" for number in range(100_000)}
    matrix = np.ones((48, 200_000), np.float32)
    return {
        "A dict of 100,000 labels": lambda path: labels[int(read_pixels(path, 4).sum())],
        "An array of 38 MB": lambda path: read_pixels(path, 4) @ matrix[:, :8],
    }


def take_turns(rounds: int, calls: int, *functions: Callable[[], object]) -> list[float]:
    columns: list[list[float]] = [[] for _ in functions]
    for _ in range(rounds):
        for times, function in zip(columns, functions, strict=True):
            started = time.process_time()
            for _ in range(calls):
                function()
            times.append((time.process_time() - started) / calls)
    return [statistics.median(times) for times in columns]


def prepare(client: edgecache.SyncClient, name: str, embed: Embed, *, check_code: bool = True) -> Any:
    cached = edgecache.cached(embed, name=name, version=str(check_code), client=client, check_code=check_code)
    cached(PHOTO)
    client.stats()  # This waits for the result to be stored.
    return cached


def compare_with_unchecked(client: edgecache.SyncClient, name: str, embed: Embed, rounds: int) -> list[float]:
    wrappers = [
        prepare(client, name.replace(" ", "-").replace(",", ""), embed, check_code=each) for each in (True, False)
    ]
    times = take_turns(rounds, 20, *(functools.partial(each, PHOTO) for each in wrappers))
    assert all(each.cache_info().hits == 20 * rounds for each in wrappers), name
    return times


def compare_with_forward_pass(client: edgecache.SyncClient, rounds: int) -> list[float]:
    import torch
    from transformers import AutoImageProcessor, AutoModel

    torch.set_num_threads(1)  # Idle threads of OpenMP spin, which would inflate the forward pass.
    processor = AutoImageProcessor.from_pretrained("facebook/dinov2-small")
    model = AutoModel.from_pretrained("facebook/dinov2-small").requires_grad_(False)

    def embed(path: str) -> object:
        with Image.open(path) as image:
            return model(**processor(image, return_tensors="pt")).last_hidden_state[0, 0].numpy()

    with Image.open(PHOTO) as photo:
        inputs = processor(photo, return_tensors="pt")
    cached = prepare(client, "dinov2", embed)
    times = take_turns(rounds, 1, lambda: cached(PHOTO), lambda: model(**inputs))
    assert cached.cache_info().hits == rounds, cached.cache_info()
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=21, help="rounds per row (default: %(default)s)")
    parser.add_argument("--no-model", action="store_true", help="skip dinov2-small, which needs the `hf` extra")
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # The functions may be faster than a lookup.
    small, rows, ratios = build_small_programs(), [], {}

    def add_row(name: str, baseline: str, times: list[float]) -> None:
        ratios[name] = times[0] / times[1]
        rows.append([name, report.seconds(times[0]), baseline, report.seconds(times[1]), f"{ratios[name]:.3g}"])

    with servers.node() as node, edgecache.SyncClient("http://{}:{}".format(*node.http)) as client:
        servers.wait_for_shared_memory(client)
        for name, embed in (small | build_large_programs()).items():
            add_row(name, "`check_code=False`", compare_with_unchecked(client, name, embed, options.rounds))
        if not options.no_model:
            add_row("dinov2-small", "Its forward pass", compare_with_forward_pass(client, options.rounds))
    print(report.provenance("python -m benchmarks.cached.origins", time.strftime("%Y-%m-%d"), {}))
    headings = "The function reads", "Hit", "Compared with", "Its time", "Ratio"
    print(report.Table("Client CPU time per hit", headings, rows).markdown())
    if statistics.median(map(ratios.__getitem__, small)) > SMALL_RATIO_MAX:
        sys.exit(f"The median hit of the small programs takes over {SMALL_RATIO_MAX:g} times as long.")
    if ratios.get("dinov2-small", 0) > MODEL_RATIO_MAX:
        sys.exit(f"A hit takes over {MODEL_RATIO_MAX:.0%} of the forward pass.")


if __name__ == "__main__":
    main()

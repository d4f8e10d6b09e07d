"""Measures what `edgecache run` costs an encoder that it has stopped caching.

    python -m benchmarks.cached.training

One process with one thread alternates between a found model and an equal one that is never found. The optimizer hook
of `run` would slow both down, so it is removed during the plain model's steps.
"""

import argparse
import json
import subprocess
import sys
import time
import warnings
from pathlib import Path
from unittest import mock

import torch
from torch import nn

from benchmarks.support import servers

JOBS = "trained", "changing", "quantized"
WARM_UP_STEPS = 10
HOOKS = "_global_optimizer_post_hooks"


def create_step(job, *, is_found):
    blocks = [nn.Sequential(nn.Conv2d(32, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU()) for _ in range(16)]
    model = nn.Sequential(nn.Conv2d(3, 32, 4, 4), *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 10))
    if job == "quantized":
        model[-1] = torch.ao.nn.quantized.dynamic.Linear(32, 10)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)

    def step():
        images = torch.rand(4, 3, 32, 32)
        if is_found:
            model.eval()
        else:
            model.train(False)
        with torch.no_grad():
            scores = model(images)
        if job == "changing":
            model.scores = scores
        if job == "trained":
            nn.functional.cross_entropy(model.train()(images), torch.randint(10, (4,))).backward()
            optimizer.step()
            optimizer.zero_grad()

    return step


def run_program(steps):
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    hooks = vars(sys.modules["torch.optim.optimizer"])[HOOKS]
    for job in JOBS:
        functions = {is_found: create_step(job, is_found=is_found) for is_found in (False, True)}
        totals_s = dict.fromkeys(functions, 0.0)
        for number in range(WARM_UP_STEPS + steps):
            for is_found, step in functions.items():
                with mock.patch.object(sys.modules["torch.optim.optimizer"], HOOKS, hooks if is_found else {}):
                    started = time.process_time()
                    step()
                    if number >= WARM_UP_STEPS:
                        totals_s[is_found] += time.process_time() - started
        print(f"{job}: {totals_s[True] / totals_s[False]:.2f} times the plain {1000 * totals_s[False] / steps:.0f} ms")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--program", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.program:
        run_program(options.steps)
        return
    with servers.node("--disk", "0", memory="64MiB") as node:
        url = f"http://127.0.0.1:{node.http[1]}"
        launcher = [Path(sys.executable).with_name("edgecache"), "run", "--json", "--url", url]
        command = [*launcher, sys.executable, "-m", __spec__.name, *sys.argv[1:], "--program"]
        errors = subprocess.run(command, stderr=subprocess.PIPE, text=True, check=True).stderr
    notes = json.loads(errors.splitlines()[-1])["notes"]
    print(*notes, sep="\n")
    assert len(notes) == len(JOBS), "each job must stop the cache for a reason of its own"


if __name__ == "__main__":
    main()

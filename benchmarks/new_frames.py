"""Measures the CPU time that `edgecache run` adds to timm's models on frames that never repeat.

    pip install timm
    python -m benchmarks.new_frames [--frames N] [--write]

One program under `edgecache run` gives each frame to a cached model and to its copy, which runs uncached. The weights
are random, which does not affect the time. The first frames, which hash the weights, are left out.
"""

from __future__ import annotations

import argparse
import copy
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

from tests.client.integrations.fake_client import settled
from tests.system.nodes import CLIENT, Nodes, RunningNode

from .report import Table, provenance, write

COMMAND = "python -m benchmarks.new_frames"
MODELS = "resnet18", "vit_small_patch16_224"
WARMUP_FRAMES = 5
PROGRAM = "from benchmarks.new_frames import time_frames; time_frames({name!r}, {frames}, {pid})"


def time_frames(name: str, frames: int, node_pid: int) -> None:
    """Print the CPU seconds per frame of the plain model, the cached one and the node."""
    import timm
    import torch

    torch.set_num_threads(1)
    torch.set_grad_enabled(False)
    cached = timm.create_model(name).eval()
    cached.load_state_dict(cached.state_dict())
    times_s = {copy.deepcopy(cached): [], cached: []}
    node = psutil.Process(node_pid)
    for index in range(WARMUP_FRAMES + frames):
        if index == WARMUP_FRAMES:
            node_started = sum(node.cpu_times()[:2])
        frame = torch.rand(1, 3, 224, 224)
        for model, samples in times_s.items():
            started = time.process_time()
            model(frame)
            settled()  # Storing the result is part of the cost.
            samples.append(time.process_time() - started)
    medians = [statistics.median(samples[WARMUP_FRAMES:]) for samples in times_s.values()]
    print(json.dumps([*medians, (sum(node.cpu_times()[:2]) - node_started) / frames]))


def measure(name: str, frames: int, node: RunningNode) -> list[str]:
    program = PROGRAM.format(name=name, frames=frames, pid=node.process.pid)
    command = [sys.executable, "-c", CLIENT, "run", "--json", "--url", node.url, sys.executable, "-c", program]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode or json.loads(done.stderr.splitlines()[-1])["misses"] != WARMUP_FRAMES + frames:
        raise SystemExit(f"Not every frame of {name} was a miss:\n{done.stderr}")
    plain_ms, cached_ms, node_ms = (1000 * seconds for seconds in json.loads(done.stdout))
    return [f"`{name}`", f"{plain_ms:.1f}", f"{cached_ms:.1f}", f"{cached_ms / plain_ms - 1:+.0%}", f"{node_ms:.1f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--frames", type=int, default=60, help="frames per model (default: %(default)s)")
    parser.add_argument("--write", action="store_true", help="update benchmarks/README.md")
    options = parser.parse_args()
    if options.frames < 1:
        parser.error(f"--frames {options.frames}: expected at least 1")
    with tempfile.TemporaryDirectory() as directory:
        nodes = Nodes(Path(directory))
        try:
            node = nodes.start("--no-encoder", "--no-mdns", "--peer-listen", "127.0.0.1:0", "--disk", "256MiB")
            rows = [measure(name, options.frames, node) for name in MODELS]
        finally:
            nodes.kill_all()
    headings = ["Model", "Plain (median)", "Under `edgecache run` (median)", "Change", "In the node (mean)"]
    sections = [
        Table("CPU milliseconds per new frame of 224 × 224 pixels, on one thread", headings, rows).markdown(),
        provenance(" ".join([COMMAND, *sys.argv[1:]]), time.strftime("%Y-%m-%d"), {}, ("torch", "timm")),
    ]
    print(*sections, sep="\n")
    if options.write:
        write(Path(__file__).with_name("README.md"), sections, COMMAND)


if __name__ == "__main__":
    main()

"""Runs the code of docs/vlm.md without edgecache, with the native runtime, and on a second device.

    python -m benchmarks.cached.vlm [--quick] [--print]  # the time to the first token, for benchmarks/README.md
    python -m benchmarks.cached.vlm --accuracy FOLDER    # the worst token and the changed answers, with one tile

Each device is a process on this machine, and they take turns. Times cover the guide's `ask`, including preprocessing.
"""

import argparse
import ast
import multiprocessing
import os
import re
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from unittest import mock

import psutil
from edgecache.encoder.models.agreement import compute_worst_cosine
from edgecache.encoder.native.kernels import choose_kernel
from PIL import Image, ImageOps

from benchmarks.support import cpu_tables
from benchmarks.support.report import Table, add_output_options, is_written, provenance
from benchmarks.support.users import become_new_user
from tests.integrations.fake_client import settled
from tests.system.nodes import Nodes

DOCS = Path(__file__).parents[2] / "docs"
WRITER = "python -m benchmarks.cached.vlm"
PACKAGES = ("torch", "transformers")
ONE_TILE = {"do_image_splitting": False}
CROPS = 5  # Per photograph. The median of only three short calls is too noisy on a virtual machine.

guide = {}  # The variables of the guide's code in this process.


class Answer(NamedTuple):
    text: str
    wall_s: float
    cpu_s: float
    resident_mib: float
    tokens: Any
    """The tower's output (tiles, tokens, dim), or None if it did not run."""


def load_guide(url, home):
    """Run the guide's two examples of `cached`, except for the question. Without `url`, `cached` does nothing."""
    blocks = re.findall(r"^```python\n(.*?)^```", (DOCS / "vlm.md").read_text(), re.M | re.S)
    first, native = (next(block for block in blocks if text in block) for text in ("def ask(", 'runtime="native"'))
    code = ast.Module(ast.parse(first).body[:-1] + ast.parse(native).body, [])
    become_new_user(home)
    if url:
        os.environ["EDGECACHE_URL"] = url
    else:
        mock.patch("edgecache.cached", lambda model, **_: model).start()
    exec(compile(code, "vlm.md", "exec"), guide)  # noqa: S102


def ask(photo, settings, new_tokens, question="What is this?"):
    connector, tokens = type(guide["model"].model.connector).forward.__code__, None

    def observe(frame, *_):  # A hook would bypass the cache.
        nonlocal tokens
        if frame.f_code is connector and tokens is None:
            tokens = frame.f_locals[connector.co_varnames[1]].numpy()

    with mock.patch.dict(vars(guide["processor"].image_processor), settings):
        sys.settrace(observe)
        started, cpu_s = time.perf_counter(), time.process_time()
        text = guide["ask"](str(photo), question, new_tokens)
        wall_s, cpu_s = time.perf_counter() - started, time.process_time() - cpu_s
        sys.settrace(None)
    settled()
    return Answer(text, wall_s, cpu_s, psutil.Process().memory_info().rss / 2**20, tokens)


def time_first_token(devices, title, photos, settings):
    rounds = []
    for photo in photos:
        plain, native = (device.submit(ask, photo, settings, 1).result() for device in devices[:2])
        second = devices[2].submit(ask, photo, settings, 1, "Where is this?").result()
        assert native.tokens.shape == plain.tokens.shape, "some tiles were already cached"
        assert (native.tokens != plain.tokens).any(), "the tower ran in torch"
        assert second.tokens is None, "the second device ran the tower"
        rounds.append((plain, native, second))
    wall_s = [median(answer.wall_s for answer in answers) for answers in zip(*rounds, strict=True)]
    cpu_s = [median(answer.cpu_s for answer in answers) for answers in zip(*rounds, strict=True)]
    title = title.format(tiles=len(plain.tokens))
    speedups = f"{wall_s[0] / wall_s[1]:.2f}× ({cpu_s[0] / cpu_s[1]:.1f}× in CPU time)"
    return {
        f"**{title}, native**": f"{wall_s[1]:.1f} s, {native.resident_mib - plain.resident_mib:+.0f} MiB",
        f"{title}, transformers": f"{wall_s[0]:.1f} s, {speedups}",
        f"{title}, second device": f"{wall_s[2]:.1f} s",
    }


def crop(photo, margin):
    """Save a copy of `photo` without `margin` pixels on each side, and return its path."""
    path = photo.with_stem(f"{photo.stem}-{margin}")
    with Image.open(photo) as image:
        ImageOps.crop(image, margin).save(path, quality=90)
    return path


def measure_speed(devices, directory, is_quick):
    photos = []
    for name in ("retina.jpg", "astronaut.jpg", "coffee.jpg", "chelsea.png", "rocket.jpg", "hubble_deep_field.jpg"):
        photos.append(directory / f"{len(photos)}.jpg")
        ImageOps.fit(Image.open(DOCS / "photos" / name).convert("RGB"), (1600, 1200)).save(photos[-1], quality=90)
    first_call = time_first_token(devices, "First call", photos[:1], ONE_TILE)
    if is_quick:
        return first_call
    crops = [crop(photo, margin) for margin in range(0, 8 * CROPS, 8) for photo in photos[1:4]]
    one_tile = time_first_token(devices, "One tile", crops, ONE_TILE)
    # A cluster's first batch costs one more tile, which tests whether tiles are independent.
    devices[1].submit(ask, photos[0], {"size": {"longest_edge": 1024}}, 1).result()
    return one_tile | time_first_token(devices, "{tiles} tiles", photos[4:], {}) | first_call


def measure_accuracy(devices, folder):
    cosines, changed = [], 0
    for photo in sorted(folder.iterdir()):
        plain, native = (device.submit(ask, photo, ONE_TILE, 20).result() for device in devices[:2])
        assert (native.tokens != plain.tokens).any(), "the tower ran in torch"
        cosines.append(compute_worst_cosine(native.tokens, plain.tokens))
        changed += native.text != plain.text
        print(f"{photo.name}: {cosines[-1]:.6f} {plain.text!r} {native.text!r}", file=sys.stderr)
    row = [str(len(cosines)), f"{min(cosines):.6f}", str(changed)]
    return Table("Accuracy", ["photographs", "worst token's cosine", "changed answers of up to 20 tokens"], [row])


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--accuracy", type=Path, metavar="FOLDER", help="compare the answers about these photographs")
    add_output_options(parser)
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nodes = Nodes(directory)
        stack.callback(nodes.kill_all)
        flags = ("--no-encoder", "--no-mdns", "--memory", "256MiB")
        one = nodes.start(*flags)
        two = nodes.start(*flags, "--seed", one.peer)
        two.until_members(2)
        spawn = multiprocessing.get_context("spawn")
        devices = [
            stack.enter_context(ProcessPoolExecutor(1, spawn, load_guide, (url, directory / f"user-{number}")))
            for number, url in enumerate((None, one.url, two.url))
        ]
        if options.accuracy:
            print(measure_accuracy(devices, options.accuracy).markdown())
            command = f"{WRITER} --accuracy {options.accuracy}"
            print(provenance(command, time.strftime("%Y-%m-%d"), {"kernel": choose_kernel()}, PACKAGES))
        else:
            figures = measure_speed(devices, directory, options.quick)
            title = "Wall time to the first token, and the memory that the native runtime adds"
            cpu_tables.publish(WRITER, title, figures, PACKAGES, is_written=is_written(options))
    print(f"load when it ended: {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()

"""Measures cached functions on common libraries, beside the uncached call and `joblib.Memory`.

    make .venv/libraries/ready
    PYTHONPATH=.venv/libraries/site-packages python -m benchmarks.cached.libraries [PROGRAM ...]

Each program runs twice, in a new process and on one thread of torch. In the first run, the three systems take turns on
new inputs, each with its own model. The second run repeats those inputs. A figure is the median CPU time of all the
client's threads, or the mean for a program that runs in four threads. joblib checks no variable, so it would go on
returning these results for other weights.
"""

import argparse
import json
import logging
import os
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

import edgecache
import joblib
import numpy as np
import xxhash
from PIL import Image, ImageOps

from benchmarks.cached import library_programs as programs

ROOT = Path(__file__).parents[2]
MEMO_CALLS = 2000

logging.disable(logging.WARNING)  # Some programs are meant to be barely worth caching.


class Program(NamedTuple):
    title: str
    build: object
    count: int = 50
    takes_text: bool = False
    is_threaded: bool = False


PROGRAMS = {
    "catalog": Program("ResNet-18 and 5,000 dataclasses", partial(programs.catalog, 5000)),
    "large-catalog": Program("ResNet-18 and 20,000 dataclasses", partial(programs.catalog, 20_000)),
    "frame": Program("ResNet-18 and 100,000 rows of pandas, with dates", programs.frame),
    "siglip": Program("SigLIP 2's vision tower", programs.siglip, 20),
    "yolo": Program("YOLO11n in ultralytics", programs.yolo),
    "minilm": Program("MiniLM in transformers", programs.minilm, 200, takes_text=True),
    "sentences": Program("MiniLM in sentence-transformers", programs.sentences, 200, takes_text=True),
    "memo": Program("A memo that four threads fill", programs.memo, 1000, takes_text=True, is_threaded=True),
    "augment": Program("ResNet-18 beside other threads' augmentation", programs.resnet, 100, is_threaded=True),
}


def list_inputs(program):
    if program.takes_text:
        return [f"a photograph of product {number} on a table" for number in range(program.count)]
    return [f"{number}.jpg" for number in range(program.count)]


def save_photos(directory):
    with Image.open(ROOT / "docs/photos/coffee.jpg") as photo:
        pixels = np.asarray(ImageOps.fit(photo, (640, 480)))
    for number in range(100):
        Image.fromarray(np.roll(pixels, 5 * number, 1)).save(directory / f"{number}.jpg", quality=90)


def time_calls(program, functions):
    """Return the CPU time per call of each function, after checking that they agree."""
    inputs, times, results = list_inputs(program), [[] for _ in functions], [[] for _ in functions]

    def augment(function, item):
        result = function(item)
        np.random.normal(0, random.random())
        return result

    for batch in [inputs] if program.is_threaded else ([each] for each in inputs):
        for function, spent, returned in zip(functions, times, results, strict=True):
            started = time.process_time()
            if program.is_threaded:
                with ThreadPoolExecutor(4) as pool:
                    returned += pool.map(partial(augment, function), batch)
            else:
                returned += map(function, batch)
            spent.append((time.process_time() - started) / len(batch))
    for returned in results:
        np.testing.assert_allclose(returned, results[0], atol=1e-4)
    return [median(each) for each in times]


def time_checksum():
    """Return the time of one XXH3 over MiniLM's weights, which every hit must at least take."""
    from transformers import AutoModel

    arrays = [weight.detach().numpy() for weight in AutoModel.from_pretrained(programs.MINILM).parameters()]
    return time_calls(PROGRAMS["minilm"], [lambda _: len(list(map(xxhash.xxh3_64_intdigest, arrays)))])[0]


def run_once(name, is_first):
    program = PROGRAMS[name]
    cached = edgecache.cached(program.build(), name=name, version="1")
    memoized = joblib.Memory(f"joblib-{name}", verbose=0).cache(program.build())
    if is_first:
        miss_s, call_s, joblib_miss_s = time_calls(program, [cached, program.build(), memoized])
        assert cached.cache_info().hits == 0
        return {"call_s": call_s, "miss_s": miss_s, "joblib_miss_s": joblib_miss_s}
    (hit_s,), (joblib_hit_s,) = time_calls(program, [cached]), time_calls(program, [memoized])
    checksum_s = time_checksum() if name == "minilm" else None
    return {"hit_s": hit_s, "joblib_hit_s": joblib_hit_s, "hits": cached.cache_info().hits, "checksum_s": checksum_s}


def fill_memo():
    """Return the CPU time of a first run that fills a memo. Earlier releases run this too."""
    score = edgecache.cached(programs.memo(), name=os.urandom(8).hex(), version="1")
    started = time.process_time()
    for number in range(MEMO_CALLS):
        score(f"word {number}")
    assert score.cache_info().misses == MEMO_CALLS
    return time.process_time() - started


def main():
    from benchmarks.compare import releases
    from benchmarks.compare.accepted import RELEASE
    from benchmarks.support import report, servers

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", nargs="*", metavar="PROGRAM", help=f"any of {', '.join(PROGRAMS)}")
    names = parser.parse_args().programs or list(PROGRAMS)
    rows, notes = [], []
    with servers.node() as node, tempfile.TemporaryDirectory() as directory:
        save_photos(Path(directory))
        paths = [str(Path(each).resolve()) for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each]
        environment = os.environ | {"EDGECACHE_URL": "http://{}:{}".format(*node.http), "OMP_NUM_THREADS": "1"}
        environment |= {"YOLO_CONFIG_DIR": directory, "YOLO_OFFLINE": "1", "YOLO_VERBOSE": "false"}

        def run(call, python=sys.executable, paths=paths):
            program = f"from benchmarks.cached.libraries import *; print(json.dumps({call}))"
            variables = environment | {"PYTHONPATH": os.pathsep.join([*paths, str(ROOT)])}
            output = subprocess.check_output([python, "-c", program], cwd=directory, env=variables, text=True)
            return json.loads(output.splitlines()[-1])

        for name in names:
            times = run(f"run_once({name!r}, True)") | run(f"run_once({name!r}, False)")
            ratios = [times[key] / times["call_s"] for key in ("hit_s", "miss_s", "joblib_hit_s", "joblib_miss_s")]
            share = f"{times['hits'] / PROGRAMS[name].count:.0%}"
            rows.append([PROGRAMS[name].title, report.seconds(times["call_s"]), share, *map("{:.2f}".format, ratios)])
            if times["checksum_s"]:
                notes.append(f"A hit on MiniLM takes {times['hit_s'] / times['checksum_s']:.2f} checksums.")
        if "memo" in names:
            earlier = releases.install(releases.find_commit(RELEASE))
            pairs = [(run("fill_memo()"), run("fill_memo()", earlier, [])) for _ in range(3)]
            ours_s, earlier_s = map(median, zip(*pairs, strict=True))
            notes.append(f"{MEMO_CALLS} calls fill a memo in {ours_s:.2f} s, and in {earlier_s:.2f} s with {RELEASE}.")
    print(report.provenance("python -m benchmarks.cached.libraries", time.strftime("%Y-%m-%d"), {}))
    headings = "The function reads", "Call", "Hits", "Hit", "Miss", "joblib's hit", "joblib's miss"
    print(report.Table("CPU time as a multiple of the call's", headings, rows).markdown(), *notes, sep="\n")


if __name__ == "__main__":
    main()

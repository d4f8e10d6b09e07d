"""Measures decoding and resizing a photograph in each EXIF orientation. Writes docs/benchmarks.md.

python -m benchmarks.orientation [--quick] [--print]
"""

import argparse
import time
from collections import defaultdict
from statistics import median

from edgecache.encoder.load import load

from . import cpu_tables, report
from .indexing_inputs import KINDS, make_exif, read_originals

WRITER = "python -m benchmarks.orientation"
GROUPS = {"Landscape": [1], "Mirrored or upside down": [2, 3, 4], "Portrait": [5, 6, 7, 8]}


def measure(files):
    encoder, times_s = load("dinov2-small"), defaultdict(list)
    for file in files:
        assert make_exif() in file
        for orientation in range(1, 9):
            turned = file.replace(make_exif(), make_exif(orientation), 1)
            started = time.thread_time()
            encoder.prepare_file(turned)
            times_s[orientation].append(time.thread_time() - started)
    figures = {}
    for name, orientations in GROUPS.items():
        group_s = [elapsed_s for orientation in orientations for elapsed_s in times_s[orientation]]
        ratio = report.compute_speedup(times_s[1] * len(orientations), group_s)
        figures[name] = f"{report.seconds(median(group_s))}, {ratio:.2f}×"
    return figures


def main():
    parser = argparse.ArgumentParser(prog=WRITER, description=__doc__)
    report.add_output_options(parser)
    options = parser.parse_args()
    files = read_originals(KINDS[0])
    figures = measure(files[:1] if options.quick else 3 * files)
    title = "CPU time to decode and resize a 12-megapixel JPEG, and its ratio to that of a landscape"
    cpu_tables.publish(WRITER, title, figures, ["Pillow"], is_written=report.is_written(options))


if __name__ == "__main__":
    main()

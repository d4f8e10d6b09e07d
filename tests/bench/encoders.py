"""Every technique beside what its source says of it, on trained weights; docs/shortcuts.md has those that pay.

    python -m tests.bench.encoders tiny --images cifar10_jpeg.npz --keep DIR
    python -m tests.bench.encoders vit-s --images cifar10_jpeg.npz --keep DIR --encoder vit:vit-s.safetensors

with the ViT-S of tests/bench/vit_s_classes.py. Two passes, which may be two runs: `--part fidelity` says how true each
configuration is, on many images, beside whatever else the machine does; `--part timing` opens what the first left in
DIR and times it, in turns with the plain model and the strongest runtime, image by image, and in seconds that the
process really had. What is done is not done again. `--part write` prints all lines, and writes those into the document
that are faster than all truer ones.
Top-1 is of the model's own head, or of a linear probe fitted on the plain model's features of other images.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec
import torch
from edgecache.encoder.images.image_set import ImageSet
from edgecache.encoder.shortcuts.options import Options
from edgecache.encoder.workbench import candidates, measure, plot
from edgecache.encoder.workbench.export_command import load_torch_encoder
from edgecache.encoder.workbench.workload import Workload
from edgecache.protocol.errors import InvalidValue

from .encoder_cases import alone, on
from .encoder_lines import Line, Lines

COSINE_SHOWN, CLEARLY = 0.9, 1.05
DOCUMENT = Path(__file__).parents[2] / "docs" / "shortcuts.md"
HEADINGS = (
    *("technique", "the sources say", "here", "ms", "× plain", "× strongest"),
    *("cosine", "min", "token", "top-1", "points", "MB", "images, fitted on"),
)


def main() -> None:
    """Read the command line, measure, and write the section."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.encoders", description=__doc__)
    parser.add_argument("section", choices=("tiny", "vit-s"))
    parser.add_argument("--images", type=Path, required=True)
    parser.add_argument("--keep", type=Path, required=True, help="directory for what is done")
    parser.add_argument("--encoder", default="edgecache/tiny")
    parser.add_argument("--part", action="append", choices=("fidelity", "timing", "write"), help="all, if not told")
    parser.add_argument("--count", type=int, default=400, help="images that are not fitted on")
    parser.add_argument("--fitted", type=int, default=300, help="images that are fitted on")
    parser.add_argument("--timed", type=int, default=8, help="images that are timed")
    parser.add_argument(
        "--runtime", action="append", default=[], metavar="NAME", help="only these, as `onnx int8`, beside plain torch"
    )
    parser.add_argument("--min-cosine", type=float, default=0.99)
    parser.add_argument(
        "--only",
        action="append",
        metavar="WORD",
        help="lines with one of these words, those of the first word first",
    )
    options = parser.parse_args()
    try:
        measure_and_write(options)
    except InvalidValue as error:
        sys.exit(str(error))


def measure_and_write(options: argparse.Namespace) -> None:
    """The parts that are asked for."""
    torch.set_num_threads(1)  # processor time of two threads that wait for each other says nothing
    parts = options.part or ["fidelity", "timing", "write"]
    say = lambda line: print(line, file=sys.stderr, flush=True)  # noqa: E731
    lines = Lines(options.keep)
    if "fidelity" in parts:
        count = options.count + options.fitted
        work = Workload.prepare(
            options.encoder, options.images, count=count, threads=1, batch=1, log=say, fitted_count=options.fitted
        )
        whole = dict(enumerate(alone(candidates.find_installed_runtimes())))
        chosen = {
            place: case
            for place, case in whole.items()
            if not options.runtime or case.options == Options() or case.name in options.runtime
        }
        lines.ask(work, chosen, options.min_cosine)
        timed = work.eval_set.pixels
    else:
        timed = ImageSet.read(options.images, load_torch_encoder(options.encoder).preprocessing, options.timed).pixels
    timed = timed[:: max(1, len(timed) // options.timed)][: options.timed]
    lines.time(timed, None, say)
    best = strongest(lines.all, options.min_cosine)
    if "fidelity" in parts:
        cases = enumerate(on(best.options, work), start=len(whole))
        words = options.only or [""]
        named = [(f"{case.technique}: {case.name}", place, case) for place, case in cases]
        # In the order of the words: what is wanted most comes first.
        some = {place: case for word in words for name, place, case in named if word in name}
        lines.ask(work, some, options.min_cosine)
    if "timing" in parts:
        lines.time(timed, best, say)
    if "write" in parts:
        write(options.section, lines)


def strongest(lines: Sequence[Line], cosine_min: float) -> Line:
    """The fastest runtime alone that is true enough; everything else is timed beside it."""
    true = (line for line in lines if line.is_alone and line.row.ms and line.row.cosine_mean >= cosine_min)
    return max(true, key=lambda line: line.row.speedup)


def write(section: str, lines: Lines) -> None:
    """The section's table and plots, of the lines that are timed."""
    # By the ratio measured in turns: milliseconds of different minutes are not to be compared.
    plain_ms = lines.plain.row.ms
    done = [
        msgspec.structs.replace(line, row=replace(line.row, ms=plain_ms / line.row.speedup))
        for line in lines.all
        if line.row.ms
    ]
    title = f"{lines.encoder} on {measure.get_processor_name()}, one thread, batch 1"
    print(written(title, done))
    plot.draw([line.row for line in done], title, DOCUMENT.with_name(f"encoders-{section}.png"))
    begin, end = (f"<!-- {section}: {edge} -->" for edge in ("begin", "end"))
    before, _, rest = DOCUMENT.read_text().partition(begin)
    _, _, after = rest.partition(end)
    DOCUMENT.write_text(f"{before}{begin}\n{shown(title, done)}\n{end}{after}")


def points_of(line: Line) -> float | None:
    """Points of top-1 above the plain model's, on the same images; None without labels."""
    if line.row.top1 is None or line.plain_top1 is None:
        return None
    return 100 * (line.row.top1 - line.plain_top1)


def shown(title: str, done: Sequence[Line]) -> str:
    """The table of the document: from the truest on, each line that is clearly faster than those before it."""
    table = [f"{title}.\n", "| what | ms | × plain | cosine | points of top-1 |", "|" + " --- |" * 5]
    fastest = 1.0
    for line in sorted(done, key=lambda line: (-round(line.row.cosine_mean, 3), line.row.speedup)):
        row, points = line.row, points_of(line)
        if row.cosine_mean >= COSINE_SHOWN and row.speedup > CLEARLY * fastest:
            fastest, change = row.speedup, "" if points is None else f"{points:+.1f}"
            table.append(f"| {row.name} | {row.ms:.0f} | {row.speedup:.1f} | {row.cosine_mean:.3f} | {change} |")
    return "\n".join(table)


def written(title: str, done: Sequence[Line]) -> str:
    """All lines."""
    lines = [
        f"{title}. {time.strftime('%Y-%m-%d', time.gmtime())}.",
        "",
        "| " + " | ".join(HEADINGS) + " |",
        "|" + " --- |" * len(HEADINGS),
    ]
    for line in done:
        row = line.row
        cells = [
            line.technique,
            line.says,
            row.name,
            f"{row.ms:.1f}",
            f"{row.speedup:.2f}",
            f"{row.over_strongest:.2f}" if row.over_strongest else "(alone)",
            f"{row.cosine_mean:.4f}",
            f"{row.cosine_min:.4f}",
            f"{row.cosine_token:.4f}",
            f"{row.top1:.2%}" if row.top1 is not None else "no labels",
            f"{points:+.1f}" if (points := points_of(line)) is not None else "no labels",
            f"{row.megabytes:.1f}",
            f"{line.measured}, {line.fitted}",
        ]
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines)


if __name__ == "__main__":
    main()

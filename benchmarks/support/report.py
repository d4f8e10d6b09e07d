"""Formats results and their provenance as Markdown."""

from __future__ import annotations

import argparse
import os
import platform
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from statistics import median

from edgecache import __version__

OPERATIONS_PACKAGES = "numpy", "uvloop", "aiohttp", "msgspec", "lz4", "torch", "redis", "hiredis", "diskcache"

JobRow = tuple[str, str, str, str, str]
"""A table row: a job, edgecache's result, an alternative, its result, and the ratio of the two results."""


@dataclass(frozen=True, slots=True)
class Table:
    """A table under its title."""

    title: str
    headings: Sequence[str]
    rows: Sequence[Sequence[str]]

    def markdown(self) -> str:
        lines = [
            f"**{self.title}**\n",
            "| " + " | ".join(self.headings) + " |",
            "|" + " --- |" * len(self.headings),
            *("| " + " | ".join(row) + " |" for row in self.rows),
        ]
        return "\n".join(lines) + "\n"


def seconds(value: float) -> str:
    """`12.3 µs`, `4.56 ms`, `1.23 s`, `1,234 s`."""
    if value >= 999.5:
        return f"{value:,.0f} s"
    for unit, factor in (("s", 1.0), ("ms", 1e3), ("µs", 1e6)):
        if value * factor >= 1:
            return f"{value * factor:.3g} {unit}"
    return f"{value * 1e6:.2f} µs"


def compare_times(job: str, ours_s: float, alternative: str, theirs_s: float) -> JobRow:
    return job, seconds(ours_s), alternative, seconds(theirs_s), f"{ours_s / theirs_s:.2f}"


def compute_speedup(ours: Sequence[float], theirs: Sequence[float]) -> float:
    """Return the median ratio of times that were taken in turns. A machine's speed drifts less between neighbors."""
    return median(other / own for own, other in zip(ours, theirs, strict=True))


def add_output_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--quick", action="store_true", help="only check that it runs, and write nothing")
    parser.add_argument("--print", action="store_true", help="write nothing")


def is_written(options: argparse.Namespace) -> bool:
    return not (options.quick or options.print)


def provenance(command: str, date: str, servers: Mapping[str, str], names: Sequence[str] = OPERATIONS_PACKAGES) -> str:
    """Machine, versions, date and command."""
    packages = {name: _version(name) for name in names}
    versions = {"edgecache": __version__, "Python": platform.python_version(), **packages, **servers}
    return (
        f"{date}, `{command}`, on {processor()}, {len(os.sched_getaffinity(0))} cores, "
        f"{_memory_gib():.0f} GiB of memory, {platform.system()} {platform.release()}. "
        + ", ".join(f"{name} {number}" for name, number in versions.items() if number)
        + ".\n"
    )


def write(path: Path, sections: Iterable[str], writer: str = "make bench") -> None:
    """Replace the text between the markers of the command `writer` in the document at `path` with `sections`."""
    before, _, after = split_document(path, writer)
    path.write_text(f"{before}\n\n" + "\n".join(sections) + f"\n{after}", encoding="utf-8")


def split_document(path: Path, writer: str) -> tuple[str, str, str]:
    """Split the document at `path` into three parts, of which the second lies between the markers of `writer`."""
    opening, closing = (f"<!-- written by `{writer}`: {edge} -->" for edge in ("begin", "end"))
    before, begin, rest = path.read_text(encoding="utf-8").partition(opening)
    written, end, after = rest.partition(closing)
    assert begin, f"{path} has no line {opening}"
    assert end, f"{path} has no line {closing}"
    return before + opening, written, closing + after


def _version(package: str) -> str:
    try:
        return version(package)
    except PackageNotFoundError:
        return ""


def processor() -> str:
    """Return the name of this machine's CPU, such as `AMD EPYC with AVX512-VNNI`."""
    # Imported late, because the kernels would add to the memory and the start time of benchmarks that run no model.
    from edgecache.encoder.native.kernels import choose_kernel

    return name_processor(_read_model_name(), choose_kernel())


def name_processor(model_name: str, kernel: str) -> str:
    """Return a CPU's name with its instruction set, since virtual machines give several generations one name."""
    model = " ".join(re.sub(r"\((R|TM)\)|\b(Processor|CPU)\b|@", "", model_name).split())
    return f"{model} with {kernel.removesuffix('-amd').upper()}"


def _read_model_name() -> str:
    for line in Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _memory_gib() -> float:
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30

"""`edgecache-encoder bench` for presets and `int8:` models: measures a miss on this device, without torch."""

from __future__ import annotations

import io
import sys
import time
from itertools import chain, cycle, islice
from pathlib import Path
from statistics import median
from typing import cast

import msgspec

from ...common import system
from ...common.columns import format_columns
from ...common.escaping import echo
from ...protocol.errors import ImageError, InvalidValue
from ..images.decoding import decode_image
from ..images.image_set import iterate_files
from ..load import load
from ..models.agreement import make_test_images
from ..models.image_encoder import ImageEncoder
from ..runtimes.processor import get_processor_name
from ..spec import Kind, Spec
from .int8_accuracy import Accuracy, measure_accuracy

DEFAULT_DURATION_S = 20.0  # Long enough for a board without a fan to start throttling.
RUNS_MIN = 3
_FILES_MAX = 32


class PresetTimes(msgspec.Struct, frozen=True, omit_defaults=True):
    """Median wall-clock times per image, and the conditions under which they were measured."""

    encoder: str
    runtime: str
    device: str
    threads: int
    images: int
    prepare_ms: float
    forward_ms: float
    encode_ms: float
    accuracy: Accuracy | None = None

    def format(self) -> str:
        rows = [
            ("decode and resize", f"{self.prepare_ms:.1f} ms"),
            ("forward pass", f"{self.forward_ms:.1f} ms"),
            ("total", f"{self.encode_ms:.1f} ms"),
        ]
        comparison = []
        if self.accuracy is not None:
            comparison = self.accuracy.format()
        elif Spec.parse(self.encoder).kind is Kind.INT8:
            comparison = ["To compare its features with float32, pass a directory of your images as --images."]
        return "\n".join([
            f"{self.encoder}, {self.runtime}, on {self.device}",
            f"Median of {self.images} images with --threads {self.threads}:",
            *format_columns(rows, numeric=True),
            *comparison,
            f"To simulate this device, pass --encode-ms {self.encode_ms:.0f} to edgecache-sim.",
        ])  # fmt: skip

    def to_json(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self), indent=2)


def bench_preset(spec: str, images: Path | None, *, count: int, threads: int, minutes: float | None) -> PresetTimes:
    """Encode up to `count` images, by default synthetic VGA JPEGs. Raises `InvalidValue` if none is readable."""
    unread = iter(_make_jpegs()) if images is None else iterate_files(images, count)
    first = list(islice(unread, _FILES_MAX))
    encoder = cast("ImageEncoder", load(spec, threads))
    files = [file for file in first if _is_readable(file, encoder.preprocessing.side_min)]
    if not files:
        raise InvalidValue(f"no readable images in {images}")
    encoder.encode_batch(files[:1])  # Warm up.
    duration_s = 60 * minutes if minutes else DEFAULT_DURATION_S
    accuracy = None
    parsed = Spec.parse(spec)
    if parsed.kind is Kind.INT8 and images is not None:
        echo(f"Comparing {spec} with float32 ...", file=sys.stderr, flush=True)
        accuracy = measure_accuracy(encoder, parsed.source, chain(first, unread), threads=threads, minutes=minutes)
        duration_s = min(duration_s, DEFAULT_DURATION_S)
    deadline = time.perf_counter() + duration_s
    times_ms = []
    for file in islice(cycle(files), count):
        started = time.perf_counter()
        pixels = encoder.prepare_file(file)
        prepared = time.perf_counter()
        encoder.run_tower(pixels)
        ended = time.perf_counter()
        times_ms.append([1000 * (prepared - started), 1000 * (ended - prepared), 1000 * (ended - started)])
        if ended > deadline and len(times_ms) >= RUNS_MIN:
            break
    device = f"{get_processor_name()}, {system.cpu_count()} cores"
    prepare_ms, forward_ms, encode_ms = map(median, zip(*times_ms, strict=True))
    return PresetTimes(
        spec, encoder.runtime, device, threads, len(times_ms), prepare_ms, forward_ms, encode_ms, accuracy
    )


def _is_readable(file: bytes, side_min: int) -> bool:
    try:
        decode_image(file, side_min)
    except ImageError:
        return False
    return True


def _make_jpegs() -> list[bytes]:
    files = []
    for image in make_test_images():
        image.resize((640, 480)).save(file := io.BytesIO(), "JPEG", quality=90)
        files.append(file.getvalue())
    return files

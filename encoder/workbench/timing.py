"""The inputs and the report of timing an encoder, including the flags that simulate it."""

from __future__ import annotations

import io
import shlex
import time
from collections.abc import Iterator, Sequence
from itertools import cycle, islice
from pathlib import Path
from statistics import mean

import msgspec

from ...common import system
from ...common.columns import format_columns
from ...protocol import payload
from ...protocol.errors import InvalidValue
from ...protocol.keys import EncoderIdentity, SearchableKey, digest_of
from ..images.image_set import iterate_files
from ..models.agreement import make_test_images
from ..runtimes import Array
from ..runtimes.processor import get_processor_name
from ..spec import Kind, Spec
from .int8_accuracy import Accuracy
from .model_cost import ENTRY_BYTES_MAX, ENTRY_BYTES_MIN, read_model_cost
from .time_limit import is_time_up

FILES_MAX = 32


class Times(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """Median wall-clock times per image, and the conditions under which they were measured."""

    encoder: str
    runtime: str
    device: str
    threads: int
    images: int
    prepare_ms: float | None = None
    forward_ms: float | None = None
    encode_ms: float
    accuracy: Accuracy | None = None
    model: str
    """The simulator's `--model`."""

    def format(self) -> str:
        stages = {"decode and resize": self.prepare_ms, "forward pass": self.forward_ms, "total": self.encode_ms}
        rows = [(stage, f"{ms:.1f} ms") for stage, ms in stages.items() if ms is not None]
        comparison = []
        if self.accuracy is not None:
            comparison = self.accuracy.format()
        elif Spec.parse(self.encoder).kind is Kind.INT8:
            comparison = ["To compare its features with float32, pass a directory of your images as --images."]
        encode_ms = f"{self.encode_ms:.0f}"
        if self.encode_ms < 1:  # The simulator refuses a time of zero.
            encode_ms = f"{self.encode_ms:.2g}"
        flags = shlex.join(["--encode-ms", encode_ms, "--model", self.model])
        return "\n".join([
            f"{self.encoder}, {self.runtime}, on {self.device}",
            f"Median of {self.images} images with --threads {self.threads}:",
            *format_columns(rows, numeric=True),
            *comparison,
            f"To simulate this device, pass {flags} to edgecache-sim.",
        ])  # fmt: skip

    def to_json(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self), indent=2)


def open_images(images: Path | None, count: int) -> Iterator[bytes]:
    """Yield up to `count` of the files in `images`, or else a few synthetic VGA JPEGs."""
    if images is not None:
        yield from iterate_files(images, count)
        return
    for image in make_test_images():
        file = io.BytesIO()
        image.resize((640, 480)).save(file, "JPEG", quality=90)
        yield file.getvalue()


def repeat_files(files: Sequence[bytes], count: int, duration_s: float) -> Iterator[bytes]:
    """Cycle through `files` for `count` runs or `duration_s`, whichever ends first."""
    started = time.perf_counter()
    for done, file in enumerate(islice(cycle(files), count)):
        if is_time_up(started, duration_s, done):
            return
        yield file


def describe_cpu() -> str:
    return f"{get_processor_name()}, {system.cpu_count()} cores"


def choose_simulated_model(spec: str, identity: EncoderIdentity, samples: Sequence[Array]) -> str:
    """Return `spec` if the simulator accepts it, or else the mean size at which a node stores `samples`."""
    parsed = Spec.parse(spec)
    if parsed.kind is Kind.PRESET:
        return spec
    try:
        read_model_cost(parsed)
    except InvalidValue:
        size_bytes = round(mean(_measure_entry_bytes(identity, features) for features in samples))
        return f"{min(max(size_bytes, ENTRY_BYTES_MIN), ENTRY_BYTES_MAX)}B"
    return spec


def _measure_entry_bytes(identity: EncoderIdentity, features: Array) -> int:
    key = SearchableKey(digest_of(b""), identity)
    return payload.encode(features, key, min_fidelity=payload.choose_fidelity(features)).nbytes

"""Measures the latency, fidelity, size and energy use of encoder configurations on this device."""

from __future__ import annotations

import asyncio
import os
import platform
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from ..images.image_set import ImageSet
from ..models.torch_encoder import TorchEncoder
from ..models.vit import VisionTransformer
from ..runtimes import Array
from ..runtimes.processor import get_processor_name
from ..shortcuts import profile as profiles
from ..shortcuts.build import BuildResult
from ..shortcuts.fidelity import TokenFidelity
from ..shortcuts.profile import Baseline, Profile
from ..shortcuts.towers import Tower
from ..worker.worker import EncoderWorker
from .probe import fit_linear_probe

Classifier = Callable[[Tensor], Tensor]
"""Maps pooled features (images, dim) to predicted classes (images,)."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """The measurements of one configuration. The field names appear in JSON reports and profiles."""

    name: str
    ms: float
    """Milliseconds per image, excluding decoding."""
    speedup: float = 0.0
    """The speedup over the baseline model in torch float32."""
    over_strongest: float = 0.0
    """The speedup over the fastest runtime without shortcuts."""
    cosine_mean: float = 1.0
    cosine_min: float = 1.0
    cosine_token: float = 1.0
    """The mean cosine similarity of individual tokens rather than flattened features."""
    top1: float | None = None
    """Top-1 accuracy, or None without labels."""
    megabytes: float = 0.0
    """The size of the exported files, or of the baseline weights in float32."""
    peak_megabytes: float | None = None
    """The peak resident memory of a worker process after a few images."""
    first_s: float | None = None
    """The time from starting a worker to receiving its first features."""
    millijoules: float | None = None
    """CPU package energy per image, if the device has an energy counter."""
    cosine_token_min: float = 1.0
    """The cosine similarity of the worst token of any image."""
    inaccurate_tokens: float = 0.0
    """The fraction of tokens with a cosine similarity below 0.99."""

    def describe_fidelity(self) -> str:
        return f"cosine {self.cosine_mean:.4f}, worst token {self.cosine_token_min:.4f}"


def time_towers(
    towers: Mapping[str, Tower],
    pixels: Array,
    *,
    batch: int = 1,
    rounds: int = 3,
    seconds_max: float = float("inf"),
    clock: Callable[[], float] = time.perf_counter,
) -> dict[str, float]:
    """Return each tower's latency in milliseconds per image, averaging every image's fastest round.

    Towers are interleaved so that background load affects them equally. The mean is used rather than the median because
    early exits and routing make some images cheaper. No round starts after `seconds_max`. On a busy machine, pass
    `time.process_time` as `clock` to count only CPU time.
    """
    batches = [pixels[start : start + batch] for start in range(0, len(pixels) - batch + 1, batch)]
    best = {name: [float("inf")] * len(batches) for name in towers}
    for tower in towers.values():
        tower(batches[0])  # Warm up.
    began_at = clock()
    for _ in range(rounds):
        if clock() - began_at > seconds_max:
            break
        for index, images in enumerate(batches):
            for name, tower in towers.items():
                started = clock()
                tower(images)
                best[name][index] = min(best[name][index], clock() - started)
    return {name: 1000 * float(np.mean(times)) / batch for name, times in best.items()}


def compute_features(tower: Tower, pixels: Array, batch: int = 1) -> Array:
    """Return the features of all `pixels`, running `tower` on fixed-size batches and padding the last one."""
    features = []
    for start in range(0, len(pixels), batch):
        chunk = pixels[start : start + batch]
        short = batch - len(chunk)
        padded = np.concatenate([chunk, chunk[:1].repeat(short, axis=0)]) if short else chunk
        features.append(tower(padded)[: len(chunk)])
    return np.concatenate(features)


def add_fidelity(
    row: Measurement, features: Array, baseline: Array, labels: NDArray[np.int64] | None, classify: Classifier | None
) -> Measurement:
    """Return `row` with the cosine similarities of `features` to `baseline`, and top-1 accuracy given labels."""
    tokens = TokenFidelity.measure(features, baseline)
    images = TokenFidelity.measure(features.reshape(len(features), -1), baseline.reshape(len(baseline), -1))
    top1 = None
    if labels is not None and classify is not None:
        top1 = float((classify(torch.from_numpy(features).mean(dim=1)) == torch.from_numpy(labels)).double().mean())
    return replace(
        row,
        cosine_mean=images.mean,
        cosine_min=images.worst,
        cosine_token=tokens.mean,
        cosine_token_min=tokens.worst,
        inaccurate_tokens=tokens.inaccurate_share,
        top1=top1,
    )


def make_classifier(model: VisionTransformer, fitted: ImageSet, baseline: Array) -> Classifier | None:
    """Return the model's classification head, a linear probe fitted on `baseline`, or None without labels.

    Either classifier is trained on the baseline features, like any application that reads the cache.
    """
    if isinstance(model.head, nn.Linear):
        head = model.head
        return lambda pooled: head(pooled).argmax(dim=1)
    if fitted.labels is None:
        return None
    probe = fit_linear_probe(torch.from_numpy(baseline).mean(dim=1), torch.from_numpy(fitted.labels))
    return lambda pooled: probe(pooled).argmax(dim=1)


def measure_energy(tower: Tower, pixels: Array, meters: Sequence[Path]) -> float | None:
    """Return the millijoules per image reported by the powercap `meters`, or None if there is no valid reading."""
    if not meters:
        return None
    before = sum(int(meter.read_text()) for meter in meters)
    for image in pixels:
        tower(image[None])
    after = sum(int(meter.read_text()) for meter in meters)
    return (after - before) / 1000 / len(pixels) if after >= before else None  # The counter may have wrapped.


def find_energy_meters(root: Path = Path("/sys/class/powercap")) -> list[Path]:
    """Return the paths of the readable RAPL energy counters for this device's CPU packages."""
    meters = []
    for meter in sorted(root.glob("intel-rapl:?/energy_uj")):
        try:
            int(meter.read_text())
        except (OSError, ValueError):
            continue
        meters.append(meter)
    return meters


def add_speedups(rows: Sequence[Measurement], full_models: Sequence[bool]) -> list[Measurement]:
    """Return `rows` with their speedups over the first row and over the fastest row without shortcuts.

    `full_models` has one flag per row, which is true if the row uses no shortcuts.
    """
    fastest_ms = min(row.ms for row, is_whole in zip(rows, full_models, strict=True) if is_whole)
    return [replace(row, speedup=rows[0].ms / row.ms, over_strongest=fastest_ms / row.ms) for row in rows]


def describe_conditions(encoder: TorchEncoder, images: int, *, threads: int, batch: int = 1) -> dict[str, Any]:
    """Return the encoder, hardware and settings to report alongside measurements."""
    return {
        "encoder": str(encoder.identity),
        "device": f"{get_processor_name()}, {os.cpu_count()} cores, {platform.system()}",
        "threads": threads,
        "batch": batch,
        "images": images,
        "torch": str(torch.__version__),
    }


def describe_baseline(spec: str, encoder: TorchEncoder) -> Baseline:
    """Return the record that identifies `encoder` as a profile's baseline."""
    identity = encoder.identity
    return Baseline(spec, identity.name, identity.version, identity.fingerprint.hex())


def make_profile(spec: str, encoder: TorchEncoder, built: BuildResult, measured: dict[str, Any]) -> Profile:
    """Return the profile for an optimized build of `encoder`, including its measurements."""
    baseline = describe_baseline(spec, encoder)
    return Profile(profiles.FORMAT, baseline, encoder.shape, encoder.preprocessing, built.options, measured=measured)


async def measure_in_worker(
    row: Measurement, spec: str, encoder: TorchEncoder, built: BuildResult, image: bytes, threads: int
) -> Measurement:
    """Run the build in a real worker process and return `row` with its peak memory and time to first response."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "profile.toml"
        profiles.write(path, make_profile(spec, encoder, built, {}), built.files)
        started = time.perf_counter()
        worker = EncoderWorker(str(path), threads=threads)
        try:
            await worker.encode(image)
            first_s = time.perf_counter() - started
            for _ in range(3):
                await worker.encode(image)
            peak = await asyncio.to_thread(read_peak_megabytes, worker.process_id)
        finally:
            await worker.close()
    return replace(row, peak_megabytes=peak, first_s=first_s)


def read_peak_megabytes(process: int | None) -> float | None:
    """Return the peak resident memory in MB of the process with this ID, or None if it is unavailable."""
    try:
        status = Path(f"/proc/{process}/status").read_text()
    except OSError:  # Not Linux.
        return None
    return next((int(line.split()[1]) / 1000 for line in status.splitlines() if line.startswith("VmHWM")), None)


def format_table(rows: Sequence[Measurement]) -> str:
    """Format the measurements as a Markdown table."""
    columns: list[tuple[str, Callable[[Measurement], str]]] = [
        ("configuration", lambda row: row.name),
        ("ms", lambda row: f"{row.ms:.2f}"),
        ("× plain", lambda row: f"{row.speedup:.2f}"),
        ("× strongest", lambda row: f"{row.over_strongest:.2f}"),
        ("cosine mean", lambda row: f"{row.cosine_mean:.4f}"),
        ("min", lambda row: f"{row.cosine_min:.4f}"),
        ("token", lambda row: f"{row.cosine_token:.4f}"),
        ("worst token", lambda row: f"{row.cosine_token_min:.4f}"),
        ("below 0.99", lambda row: f"{row.inaccurate_tokens:.1%}"),
        ("top-1", lambda row: "no labels" if row.top1 is None else f"{row.top1:.2%}"),
        ("MB", lambda row: f"{row.megabytes:.1f}"),
        ("peak MB", lambda row: "not measured" if row.peak_megabytes is None else f"{row.peak_megabytes:.0f}"),
        ("first s", lambda row: "not measured" if row.first_s is None else f"{row.first_s:.2f}"),
        ("mJ", lambda row: "no meter" if row.millijoules is None else f"{row.millijoules:.1f}"),
    ]
    lines = ["| " + " | ".join(name for name, _ in columns) + " |", "|" + "---|" * len(columns)]
    lines += ["| " + " | ".join(show(row) for _, show in columns) + " |" for row in rows]
    return "\n".join(lines)


def format_json(rows: Sequence[Measurement], conditions: Mapping[str, Any]) -> bytes:
    """Serialize the measurements and their conditions as indented JSON."""
    return msgspec.json.format(msgspec.json.encode({**conditions, "results": rows}), indent=2)

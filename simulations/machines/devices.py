"""Hardware profiles and model shapes: inference time, power draw, disk speed and per-request overhead."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any, Literal, NamedTuple

from ...common.command_line import suggest_closest
from ...protocol.errors import InvalidValue
from . import lanes

_MB, _GIB = 10**6, 1024**3
_CORES = 4

# The (tokens, dim) output of each model for a 224 × 224 image. SmolVLM-256M instead cuts a photograph into 13 tiles.
MODELS: Mapping[str, tuple[int, int]] = MappingProxyType(
    {
        "clip-b32": (50, 768),
        "vit-s16": (197, 384),
        "vit-b16": (197, 768),
        "smolvlm-256m": (13 * 64, 576),
        "dinov2-small": (257, 384),
        "siglip-base": (197, 768),
        "siglip2-base": (197, 768),
    }
)
PRESET_MODELS = "dinov2-small", "siglip-base", "siglip2-base"
VLM = "smolvlm-256m"
# Its tower has the layers and the recipe of siglip2-base, but 1,024 patches instead of 196. With their attention, a
# tile takes 6.1 times the multiplications.
_VLM_WORK = 13 * 6.1


class Source(NamedTuple):
    """Where a figure comes from. A "scaled" one follows from the user's measurement on other hardware."""

    kind: Literal["measured", "scaled", "published", "estimated"]
    note: str


OWN_MODEL_ESTIMATE = Source("estimated", "estimated for the recipe fast on the CPU")


@dataclass(frozen=True, slots=True)
class DeviceProfile:
    """The performance figures of one type of device."""

    name: str
    encode_s: Mapping[str, float]
    """The inference time of each model at batch size 1."""
    encode_watts: float
    """Power above idle while encoding."""
    memory_bytes: int
    """The memory tier's capacity. As on a real node, the default is a quarter of the RAM."""
    disk_seek_s: float
    disk_read_bytes_per_s: float
    disk_write_bytes_per_s: float
    answer_s: float
    """The latency of a memory hit over HTTP."""
    message_s: float
    """The CPU time to send or parse one peer message."""
    sources: Mapping[str, Source]
    """The source of each model's inference time, and of "encode_watts", "answer_ms", "message_ms" and "disk"."""
    cores: int = _CORES
    """How many images the CPU encodes at once."""
    has_accelerator: bool = False
    """Whether the models other than the presets and `VLM` run on a GPU or NPU, which takes one image at a time."""

    def lanes(self, model: str) -> int:
        return 1 if self.has_accelerator and model not in (*PRESET_MODELS, VLM) else self.cores

    def describe(self, model: str) -> dict[str, dict[str, Any]]:
        """Return the value and source of each figure that a simulation of `model` uses."""
        figures = {
            "encode_ms": (self.encode_s[model] * 1000, model),
            "encode_watts": (self.encode_watts, "encode_watts"),
            "answer_ms": (self.answer_s * 1000, "answer_ms"),
            "message_ms": (self.message_s * 1000, "message_ms"),
            "disk_seek_ms": (self.disk_seek_s * 1000, "disk"),
            "disk_read_mb_per_s": (self.disk_read_bytes_per_s / _MB, "disk"),
            "disk_write_mb_per_s": (self.disk_write_bytes_per_s / _MB, "disk"),
        }
        return {
            name: {"value": round(value, 6), **self.sources[key]._asdict()} for name, (value, key) in figures.items()
        }

    def joules_per_encode(self, model: str) -> float:
        """Return the energy above idle that it takes to encode one image with `model`."""
        return self.encode_watts * self.encode_s[model]


_CORTEX_NOTE = (
    "81 GFLOP/s: RT-DETR-R50, 136 GFLOP, runs at 0.6 images/s on a Raspberry Pi 5 with ONNX Runtime "
    "float32 (visionanalysis.org, 48 models on that board); ViT-B/16 is 35, ViT-S/16 9.2 and CLIP B/32 8.7 GFLOP"
)
_ARM_NOTE = "the lower bound for one CPU core from `make bench-arm`, halved for four cores"
_SCALED_NOTE = (
    "scaled from this device's ViT times: on one thread of an AMD EPYC, dinov2-small took 101 ms against 96 ms for "
    "ViT-S/16, and siglip-base took 290 ms against 387 ms for ViT-B/16"
)
_MOBILECLIP = Source("published", "CLIP image encoders on an iPhone 12 Pro Max (MobileCLIP, arXiv 2311.17049)")


def _estimates(*, encode: str, watts: str, disk: str, slowdown: float, presets: str = _ARM_NOTE) -> dict[str, Source]:
    """Return the sources of a profile whose figures are all estimates."""
    notes = {
        **dict.fromkeys(MODELS, encode),
        **dict.fromkeys(PRESET_MODELS, presets),
        VLM: "the vision tower on the CPU, scaled from siglip2-base by operation count",
        "encode_watts": watts,
        "answer_ms": f"0.37 ms on a server core, times {slowdown:g}",
        "message_ms": f"0.05 ms on a server core, times {slowdown:g}",
        "disk": disk,
    }
    return {figure: Source("estimated", note) for figure, note in notes.items()}


def _spread_over_cores(*one_core_ms: float) -> dict[str, float]:
    """Return a lone image's time for each of `PRESET_MODELS`, such that a busy core takes at least `one_core_ms`."""
    slowdown = lanes.slowdown(_CORES)
    return {model: math.ceil(ms / slowdown) / 1000 for model, ms in zip(PRESET_MODELS, one_core_ms, strict=True)}


# The times for one core are the lower bounds in benchmarks/encoders/arm/baseline.json. Scaling from this board's ViT
# times gives dinov2-small a longer time, which is the safer estimate.
_RPI5_PRESETS_S = _spread_over_cores(156.1, 701.5, 466.9) | {"dinov2-small": 0.119}
_PROFILES = (
    DeviceProfile(
        "rpi4",
        encode_s={
            "clip-b32": 0.25,
            "vit-s16": 0.26,
            "vit-b16": 0.99,
            **_spread_over_cores(565.4, 1561.8, 1465.8),
        },
        encode_watts=3.7,
        memory_bytes=1 * _GIB,
        disk_seek_s=0.001,
        disk_read_bytes_per_s=40 * _MB,
        disk_write_bytes_per_s=20 * _MB,
        answer_s=0.0019,
        message_s=0.00025,
        sources=_estimates(
            encode=_CORTEX_NOTE + ", times 2.3, the ratio of the boards' sysbench scores (zbotic.in)",
            watts="6.4 W loaded less 2.7 W idle, from reviews",
            disk="a 50 MB/s microSD slot (UHS-I DDR50)",
            slowdown=5,
        ),
    ),
    DeviceProfile(
        "rpi5",
        encode_s={
            "clip-b32": 0.107,
            "vit-s16": 0.113,
            "vit-b16": 0.43,
            **_RPI5_PRESETS_S,
        },
        encode_watts=5.5,
        memory_bytes=2 * _GIB,
        disk_seek_s=0.0005,
        disk_read_bytes_per_s=90 * _MB,
        disk_write_bytes_per_s=40 * _MB,
        answer_s=0.0009,
        message_s=0.00012,
        sources=_estimates(
            encode=_CORTEX_NOTE,
            watts="8.2 W loaded less 2.7 W idle, from reviews",
            disk="a 104 MB/s microSD slot (UHS-I SDR104)",
            slowdown=2.5,
        )
        | {"dinov2-small": Source("estimated", _SCALED_NOTE)},
    ),
    DeviceProfile(
        "jetson-orin-nano",
        encode_s={
            "clip-b32": 0.006,
            "vit-s16": 0.006,
            "vit-b16": 0.017,
            **_spread_over_cores(239.8, 1093.4, 727.2),
        },
        has_accelerator=True,
        encode_watts=8.0,
        memory_bytes=2 * _GIB,
        disk_seek_s=0.0001,
        disk_read_bytes_per_s=1500 * _MB,
        disk_write_bytes_per_s=1000 * _MB,
        answer_s=0.0011,
        message_s=0.00015,
        sources=_estimates(
            encode="on the GPU: NVIDIA's NanoOWL runs OWL-ViT B/32 at 768 × 768 (100 GFLOP) at 95 images/s "
            "on a Jetson AGX Orin, which has four times the GPU; 2 ms added for a batch of one",
            watts="15 W mode less 7 W idle",
            disk="NVMe on PCIe 3.0 × 4",
            slowdown=3,
        ),
    ),
    DeviceProfile(
        "x86-mini-pc",
        encode_s={
            "clip-b32": 0.05,
            "vit-s16": 0.048,
            "vit-b16": 0.194,
            "dinov2-small": 0.051,
            "siglip-base": 0.145,
            "siglip2-base": 0.16,
        },
        encode_watts=12.0,
        memory_bytes=4 * _GIB,
        disk_seek_s=0.0001,
        disk_read_bytes_per_s=1500 * _MB,
        disk_write_bytes_per_s=1000 * _MB,
        answer_s=0.0006,
        message_s=8e-05,
        sources=_estimates(
            encode="half of the 101, 96 and 387 ms that ONNX Runtime float32 took on one "
            "thread of an AMD EPYC, for the four slower cores of an Intel N100",
            presets=_SCALED_NOTE + "; siglip2-base is assumed to take 1.1 times as long as siglip-base",
            watts="18 W loaded less 6 W idle",
            disk="NVMe on PCIe 3.0 × 4",
            slowdown=1.6,
        ),
    ),
    DeviceProfile(
        "phone",
        encode_s={
            "clip-b32": 0.0059,
            "vit-s16": 0.005,
            "vit-b16": 0.0115,
            **_RPI5_PRESETS_S,
        },
        has_accelerator=True,
        encode_watts=3.0,
        memory_bytes=1 * _GIB,
        disk_seek_s=0.0002,
        disk_read_bytes_per_s=500 * _MB,
        disk_write_bytes_per_s=200 * _MB,
        answer_s=0.0008,
        message_s=0.0001,
        sources=_estimates(
            encode="scaled from the published CLIP times by operation count",
            presets="presets run on the CPU, which is assumed to match a Raspberry Pi 5",
            watts="an assumption",
            disk="UFS 2",
            slowdown=2,
        )
        | {"clip-b32": _MOBILECLIP, "vit-b16": _MOBILECLIP},
    ),
)


def _add_vlm(device: DeviceProfile) -> DeviceProfile:
    return replace(device, encode_s={**device.encode_s, VLM: round(_VLM_WORK * device.encode_s["siglip2-base"], 1)})


DEVICES: Mapping[str, DeviceProfile] = MappingProxyType({device.name: _add_vlm(device) for device in _PROFILES})


def get_device_profile(name: str) -> DeviceProfile:
    """Return the device profile `name`. Raises `InvalidValue` if it is unknown."""
    if name not in DEVICES:
        raise InvalidValue(f"unknown device {name!r}; choose from {', '.join(DEVICES)}{suggest_closest(name, DEVICES)}")
    return DEVICES[name]


# The figures that users can override: encode time (from `edgecache-encoder bench`), power above idle while encoding,
# latency of a memory hit over HTTP, and CPU time per peer message.
MEASUREMENTS = ("encode_ms", "encode_watts", "answer_ms", "message_ms")
MEASUREMENT_MAX = 1e6


def apply_measurements(device: DeviceProfile, model: str, measurements: Mapping[str, float]) -> DeviceProfile:
    """Return a copy of `device` with `measurements` applied. Raises `InvalidValue` for an invalid name or value."""
    for name, value in measurements.items():
        if name not in MEASUREMENTS:
            raise InvalidValue(f"unknown device measurement {name!r}; choose from {', '.join(MEASUREMENTS)}")
        if not (0 <= value <= MEASUREMENT_MAX and (value or name == "encode_watts")):
            raise InvalidValue(
                f"{name} = {value:g} of device {device.name}: expected more than 0, at most {MEASUREMENT_MAX:g}"
            )
    encode_s = measurements["encode_ms"] / 1000 if "encode_ms" in measurements else device.encode_s[model]
    overridden = (model if name == "encode_ms" else name for name in measurements)
    return replace(
        device,
        sources={**device.sources, **dict.fromkeys(overridden, Source("measured", "supplied by the user"))},
        encode_s={**device.encode_s, model: encode_s},
        encode_watts=measurements.get("encode_watts", device.encode_watts),
        answer_s=measurements.get("answer_ms", device.answer_s * 1000) / 1000,
        message_s=measurements.get("message_ms", device.message_s * 1000) / 1000,
    )


def estimate_inference(device: DeviceProfile, preset: str, relative_work: float) -> DeviceProfile:
    """Return `device` running, in place of `preset`, an `int8:` model with `relative_work` times its arithmetic."""
    estimate_s = float(f"{relative_work * device.encode_s[preset]:.3g}")
    return _replace_inference(device, preset, estimate_s, OWN_MODEL_ESTIMATE)


def scale_inference(device: DeviceProfile, model: str, measured: DeviceProfile) -> DeviceProfile:
    """Return `device` running the model that was timed on `measured`, at the two profiles' ratio of speeds."""
    measured_s = measured.encode_s[model]
    ratio = DEVICES[device.name].encode_s[model] / DEVICES[measured.name].encode_s[model]
    source = Source("scaled", f"scaled from the {1000 * measured_s:g} ms measured on {measured.name}")
    return _replace_inference(device, model, ratio * measured_s, source)


def _replace_inference(device: DeviceProfile, model: str, encode_s: float, source: Source) -> DeviceProfile:
    return replace(device, encode_s={**device.encode_s, model: encode_s}, sources={**device.sources, model: source})

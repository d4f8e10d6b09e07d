"""Hardware profiles and model shapes: inference time, power draw, disk speed and per-request overhead."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType

from ...common.command_line import suggest_closest
from ...protocol.errors import InvalidValue

_MB, _GIB = 10**6, 1024**3

# The (tokens, dim) output of each model for a 224 × 224 image. The vision tower of SmolVLM-256M instead splits a 1,024
# × 768 image into five crops, which take 1,070 GFLOP according to its configuration. That is 31 times ViT-B/16, and its
# timings below are scaled accordingly.
MODELS: Mapping[str, tuple[int, int]] = MappingProxyType(
    {"clip-b32": (50, 768), "vit-s16": (197, 384), "vit-b16": (197, 768), "smolvlm-256m": (320, 576)}
)


@dataclass(frozen=True, slots=True)
class DeviceProfile:
    """The performance figures of one type of device. `sources` cites the origin of each figure."""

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
    sources: Mapping[str, str]

    def joules_per_encode(self, model: str) -> float:
        """Return the energy above idle that it takes to encode one image with `model`."""
        return self.encode_watts * self.encode_s[model]


_LATENCY_SOURCE = (
    "estimated: 0.37 ms over HTTP and 0.20 ms between two nodes were measured on an AMD EPYC (README), times {} for "
    "its slower core"
)
_CORTEX_SOURCE = (
    "estimated from 81 GFLOP/s: RT-DETR-R50, 136 GFLOP, runs at 0.6 images/s on a Raspberry Pi 5 with ONNX Runtime "
    "float32 (visionanalysis.org, 48 models on that board); ViT-B/16 is 35, ViT-S/16 9.2 and CLIP B/32 8.7 GFLOP"
)

DEVICES: Mapping[str, DeviceProfile] = MappingProxyType(
    {
        device.name: device
        for device in (
            DeviceProfile(
                "rpi4", {"clip-b32": 0.250, "vit-s16": 0.260, "vit-b16": 0.990, "smolvlm-256m": 31.0}, 3.7, 1 * _GIB,
                0.0010, 40 * _MB, 20 * _MB, 0.0019, 0.00025,
                {
                    "encode_s": _CORTEX_SOURCE + ", times 2.3, which is the ratio of their sysbench scores (zbotic.in)",
                    "encode_watts": "estimated: 6.4 W loaded less 2.7 W idle, as reviews give them",
                    "memory_bytes": "a quarter of 4 GiB",
                    "disk": "estimated from the 50 MB/s of its microSD slot (UHS-I DDR50)",
                    "answer_s, message_s": _LATENCY_SOURCE.format("5"),
                },
            ),
            DeviceProfile(
                "rpi5", {"clip-b32": 0.107, "vit-s16": 0.113, "vit-b16": 0.430, "smolvlm-256m": 13.3}, 5.5, 2 * _GIB,
                0.0005, 90 * _MB, 40 * _MB, 0.0009, 0.00012,
                {
                    "encode_s": _CORTEX_SOURCE,
                    "encode_watts": "estimated: 8.2 W loaded less 2.7 W idle, as reviews give them",
                    "memory_bytes": "a quarter of 8 GiB",
                    "disk": "estimated from the 104 MB/s of its microSD slot (UHS-I SDR104)",
                    "answer_s, message_s": _LATENCY_SOURCE.format("2.5"),
                },
            ),
            DeviceProfile(
                "jetson-orin-nano",
                {"clip-b32": 0.006, "vit-s16": 0.006, "vit-b16": 0.017, "smolvlm-256m": 0.47}, 8.0, 2 * _GIB,
                0.0001, 1500 * _MB, 1000 * _MB, 0.0011, 0.00015,
                {
                    "encode_s": "estimated: NVIDIA's NanoOWL runs OWL-ViT B/32 at 768 × 768 (100 GFLOP) at 95 images/s "
                    "on a Jetson AGX Orin, which has four times its GPU; 2 ms added for a batch of one",
                    "encode_watts": "estimated: 15 W mode less 7 W idle",
                    "memory_bytes": "a quarter of 8 GiB",
                    "disk": "estimated: NVMe on PCIe 3.0 × 4",
                    "answer_s, message_s": _LATENCY_SOURCE.format("3"),
                },
            ),
            DeviceProfile(
                "x86-mini-pc",
                {"clip-b32": 0.050, "vit-s16": 0.048, "vit-b16": 0.194, "smolvlm-256m": 6.0}, 12.0, 4 * _GIB,
                0.0001, 1500 * _MB, 1000 * _MB, 0.0006, 0.00008,
                {
                    "encode_s": "estimated: half of the 101, 96 and 387 ms that ONNX Runtime float32 took on one "
                    "thread of an AMD EPYC, for the four slower cores of an Intel N100",
                    "encode_watts": "estimated: 18 W loaded less 6 W idle",
                    "memory_bytes": "a quarter of 16 GiB",
                    "disk": "estimated: NVMe on PCIe 3.0 × 4",
                    "answer_s, message_s": _LATENCY_SOURCE.format("1.6"),
                },
            ),
            DeviceProfile(
                "phone", {"clip-b32": 0.006, "vit-s16": 0.005, "vit-b16": 0.0115, "smolvlm-256m": 0.36}, 3.0, 1 * _GIB,
                0.0002, 500 * _MB, 200 * _MB, 0.0008, 0.0001,
                {
                    "encode_s": "CLIP's image encoders on an iPhone 12 Pro Max: 5.9 ms (B/32) and 11.5 ms (B/16), "
                    "MobileCLIP (arXiv 2311.17049); ViT-S/16 estimated from its FLOP",
                    "encode_watts": "estimated",
                    "memory_bytes": "a quarter of 4 GiB: the most that a phone app gets",
                    "disk": "estimated: UFS 2",
                    "answer_s, message_s": _LATENCY_SOURCE.format("2"),
                },
            ),
        )
    }
)  # fmt: skip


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
    return replace(
        device,
        encode_s={**device.encode_s, model: encode_s},
        encode_watts=measurements.get("encode_watts", device.encode_watts),
        answer_s=measurements.get("answer_ms", device.answer_s * 1000) / 1000,
        message_s=measurements.get("message_ms", device.message_s * 1000) / 1000,
    )


def get_model_shape(name: str) -> tuple[int, int]:
    """Return the (tokens, dim) output shape of model `name`. Raises `InvalidValue` if it is unknown."""
    if name not in MODELS:
        raise InvalidValue(f"unknown model {name!r}; choose from {', '.join(MODELS)}{suggest_closest(name, MODELS)}")
    return MODELS[name]

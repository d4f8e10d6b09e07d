"""Identifies the CPU and the instructions that affect the results of reduced-precision inference."""

from __future__ import annotations

import platform
from contextlib import suppress
from pathlib import Path

CPUINFO = Path("/proc/cpuinfo")
_ARITHMETIC_FLAGS = frozenset(
    {"avx2", "avx512f", "avx_vnni", "avx512_vnni", "avx512_bf16", "amx_int8", "amx_bf16", "asimddp", "i8mm", "bf16"}
)


def get_processor_name() -> str:
    """Return the CPU model name, falling back to the architecture."""
    return _read_cpuinfo("model name") or platform.processor() or platform.machine()


def describe_arithmetic() -> str:
    """Return the architecture and, on Linux, its INT8 and bfloat16 extensions, such as `x86_64 avx2`."""
    flags = _read_cpuinfo("flags") or _read_cpuinfo("Features")
    return " ".join([platform.machine(), *sorted(_ARITHMETIC_FLAGS.intersection(flags.split()))])


def _read_cpuinfo(field: str) -> str:
    with suppress(OSError):
        for line in CPUINFO.read_text().splitlines():
            if line.startswith(field):
                return line.partition(":")[2].strip()
    return ""

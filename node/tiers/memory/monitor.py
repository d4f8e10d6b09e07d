"""Reads memory limits and usage for the machine and this process's cgroups.

Clean page cache counts as free, because the kernel reclaims it on demand and the disk tier fills it continuously.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from ....common.cgroups import find_cgroups, read_text
from .pressure import MemoryLimit, MemoryReading

# cgroup v1 represents "no limit" as the largest multiple of the page size that fits in 63 bits.
_UNLIMITED = 1 << 60


class MemoryMonitor:
    """Reads procfs and cgroup files under `root`. It reports no limits on systems without them."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._meminfo = root / "proc/meminfo"
        directories, is_v2 = find_cgroups("memory", root)
        read_limit = _read_cgroup_v2_limit if is_v2 else _read_cgroup_v1_limit
        self._cgroups = [(directory, read_limit) for directory in directories]
        pressures = [directory / "memory.pressure" for directory in directories[:1] if is_v2]
        self._psi_paths = [*pressures, root / "proc/pressure/memory"]

    def read(self) -> MemoryReading:
        """Return the current limits, usage and pressure. This takes about 0.2 ms."""
        bounds = [self._read_machine_limit(), *(bound(directory) for directory, bound in self._cgroups)]
        return MemoryReading([bound for bound in bounds if bound is not None], self._read_stalled_share())

    @property
    def limit_bytes(self) -> int | None:
        """The tightest memory limit on this process, or None if none is known."""
        return min((bound.limit_bytes for bound in self.read().limits), default=None)

    def _read_machine_limit(self) -> MemoryLimit | None:
        """Return total and used memory from /proc/meminfo, or None if they are unavailable."""
        numbers = _parse_counters(read_text(self._meminfo))
        total, available = numbers.get("MemTotal:"), numbers.get("MemAvailable:")
        return MemoryLimit(total * 1024, (total - available) * 1024) if total and available is not None else None

    def _read_stalled_share(self) -> float:
        """Return the 10 s PSI stall fraction for the cgroup, falling back to the machine and then to 0."""
        for path in self._psi_paths:
            some = read_text(path).partition("\n")[0].split()
            for word in some[1:]:
                name, _, value = word.partition("=")
                if name == "avg10":
                    with contextlib.suppress(ValueError):
                        return float(value) / 100
        return 0.0


def _read_cgroup_v2_limit(directory: Path) -> MemoryLimit | None:
    """Return a v2 cgroup's usage and the lower of its two limits, or None if it is unlimited or unreadable."""
    # Above `high` the kernel throttles the process.
    return _read_cgroup_limit(directory, ("memory.max", "memory.high"), "memory.current", "")


def _read_cgroup_v1_limit(directory: Path) -> MemoryLimit | None:
    """Return a v1 cgroup's limit and usage, or None if it is unlimited or unreadable."""
    return _read_cgroup_limit(directory, ("memory.limit_in_bytes",), "memory.usage_in_bytes", "total_")


def _read_cgroup_limit(
    directory: Path, limit_files: tuple[str, ...], usage_file: str, prefix: str
) -> MemoryLimit | None:
    """Return a cgroup's limit and unreclaimable usage, or None if it is unlimited or unreadable.

    The lowest value in `limit_files` applies. `prefix` is prepended to the field names in memory.stat.
    """
    values = [number for name in limit_files if (number := _read_int(directory / name)) is not None]
    limit = min(values, default=_UNLIMITED)
    if limit >= _UNLIMITED or (used_bytes := _read_int(directory / usage_file)) is None:
        return None
    # Read this last, because it takes a millisecond or more in a large cgroup.
    stat = _parse_counters(read_text(directory / "memory.stat"))
    cached = sum(stat.get(prefix + name, 0) for name in ("active_file", "inactive_file", "slab_reclaimable"))
    unwritten = sum(stat.get(prefix + name, 0) for name in ("file_dirty", "file_writeback", "dirty", "writeback"))
    return MemoryLimit(limit, max(0, used_bytes - max(0, cached - unwritten)))


def _parse_counters(text: str) -> dict[str, int]:
    """Parse lines of the form `name integer`, skipping all others."""
    numbers = {}
    for line in text.splitlines():
        words = line.split()
        if len(words) >= 2 and words[1].isdigit():
            numbers[words[0]] = int(words[1])
    return numbers


def _read_int(path: Path) -> int | None:
    """Return the integer in a file, or None if it is unreadable or contains anything else."""
    text = read_text(path).strip()
    return int(text) if text.isdigit() else None  # "max" means unlimited.

"""Reads memory limits and usage for the machine and this process's cgroups.

Clean page cache counts as free, because the kernel reclaims it on demand and the disk tier fills it continuously.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from ....common.cgroups import find_cgroups, read_cgroup_memory_limit, read_counters, read_text
from .pressure import MemoryLimit, MemoryReading


class MemoryMonitor:
    """Reads procfs and cgroup files under `root`. It reports no limits on systems without them."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._meminfo = root / "proc/meminfo"
        self._cgroups, self._is_v2 = find_cgroups("memory", root)
        pressures = [directory / "memory.pressure" for directory in self._cgroups[:1] if self._is_v2]
        self._psi_paths = [*pressures, root / "proc/pressure/memory"]

    def read(self) -> MemoryReading:
        """Return the current limits, usage and pressure. This takes about 0.2 ms."""
        bounds = [self._read_machine_limit(), *map(self._read_cgroup_limit, self._cgroups)]
        return MemoryReading([bound for bound in bounds if bound is not None], self._read_stalled_share())

    def _read_machine_limit(self) -> MemoryLimit | None:
        """Return total and used memory from /proc/meminfo, or None if they are unavailable."""
        numbers = read_counters(self._meminfo)
        total, available = numbers.get("MemTotal:"), numbers.get("MemAvailable:")
        return MemoryLimit(total * 1024, (total - available) * 1024) if total and available is not None else None

    def _read_cgroup_limit(self, directory: Path) -> MemoryLimit | None:
        """Return a cgroup's limit and unreclaimable usage, or None if it is unlimited or unreadable."""
        usage_file, prefix = ("memory.current", "") if self._is_v2 else ("memory.usage_in_bytes", "total_")
        limit_bytes = read_cgroup_memory_limit(directory)
        if not limit_bytes or not (usage := read_text(directory / usage_file).strip()).isdigit():
            return None
        # Read this last, because it takes a millisecond or more in a large cgroup.
        stat = read_counters(directory / "memory.stat")
        cached = sum(stat.get(prefix + name, 0) for name in ("active_file", "inactive_file", "slab_reclaimable"))
        unwritten = sum(stat.get(prefix + name, 0) for name in ("file_dirty", "file_writeback", "dirty", "writeback"))
        return MemoryLimit(limit_bytes, max(0, int(usage) - max(0, cached - unwritten)))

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

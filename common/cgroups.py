"""Locates this process's cgroups and reads their limits. Systems without cgroups have no limits."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path, PurePosixPath

_UNLIMITED = 1 << 60  # No limit is "max" in cgroup v2, and the last multiple of the page size in 63 bits in v1.


def find_cgroups(controller: str, root: Path = Path("/")) -> tuple[list[Path], bool]:
    """Return the visible directories of this process's cgroup and its ancestors, and whether they are cgroup v2.

    The innermost comes first. A container may see the host's path while only its own cgroup is mounted. In that case,
    only the mount point is returned.
    """
    mounted = root / "sys/fs/cgroup"
    is_v2 = (mounted / "cgroup.controllers").exists()
    mounted, name = (mounted, "") if is_v2 else (mounted / controller, controller)
    own = PurePosixPath("/")
    for line in read_text(root / "proc/self/cgroup").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if name in controllers.split(","):
            own = PurePosixPath(path)
    directories = (mounted / str(part).lstrip("/") for part in (own, *own.parents))
    return [directory for directory in directories if directory.is_dir()], is_v2


def read_cpu_quota(root: Path = Path("/")) -> float | None:
    """Return how many CPUs' worth of time this process may use, as set by `docker run --cpus`, or None if unlimited."""
    quotas = []
    with suppress(OSError):
        directories, is_v2 = find_cgroups("cpu", root)
        names = ["cpu.max"] if is_v2 else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
        for directory in directories:
            with suppress(ValueError, ZeroDivisionError):  # No quota is "max" in v2 and -1 in v1.
                quota_us, period_us = map(int, " ".join(read_text(directory / name) for name in names).split())
                quotas.append(quota_us / period_us)
    return min((quota for quota in quotas if quota > 0), default=None)


def read_memory_limit(root: Path = Path("/")) -> int | None:
    """Return how many bytes this process may use, or None without procfs and cgroups.

    LXC shows a container's limit only as the `MemTotal` of /proc/meminfo.
    """
    limits = [1024 * read_counters(root / "proc/meminfo").get("MemTotal:", 0)]
    with suppress(OSError):
        limits += map(read_cgroup_memory_limit, find_cgroups("memory", root)[0])
    return min(filter(None, limits), default=None)


def read_cgroup_memory_limit(directory: Path) -> int:
    """Return the lowest limit of one cgroup, or 0 if it has none. Above memory.high, the kernel throttles it."""
    texts = (read_text(directory / name).strip() for name in ("memory.max", "memory.high", "memory.limit_in_bytes"))
    return min((int(text) for text in texts if text.isdigit() and int(text) < _UNLIMITED), default=0)


def read_counters(path: Path) -> dict[str, int]:
    """Return the lines of the form `name integer` in a kernel file."""
    lines = map(str.split, read_text(path).splitlines())
    return {words[0]: int(words[1]) for words in lines if len(words) >= 2 and words[1].isdigit()}


def read_text(path: Path) -> str:
    """Return a kernel file's contents, or an empty string if it cannot be read."""
    try:
        return path.read_text(encoding="ascii", errors="replace")
    except OSError:
        return ""

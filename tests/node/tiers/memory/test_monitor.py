"""Tests for reading memory limits from procfs and cgroup files."""

from __future__ import annotations

from pathlib import Path

from edgecache.node.tiers.memory.monitor import MemoryMonitor
from edgecache.node.tiers.memory.pressure import MemoryLimit, MemoryReading

MIB = 1 << 20
MEMINFO = "MemTotal:        4096000 kB\nMemFree:          100000 kB\nMemAvailable:    3072000 kB\n"
MACHINE = MemoryLimit(4096000 * 1024, 1024000 * 1024)


def system(root: Path, files: dict[str, str]) -> MemoryMonitor:
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return MemoryMonitor(root)


def cgroup(directory: str, **files: object) -> dict[str, str]:
    return {f"sys/fs/cgroup/{directory}/{name.replace('__', '.')}": f"{text}\n" for name, text in files.items()}


def test_machine_limit_is_read_without_cgroups(tmp_path: Path) -> None:
    assert system(tmp_path, {"proc/meminfo": MEMINFO}).read() == MemoryReading([MACHINE])


def test_missing_files_yield_no_limits(tmp_path: Path) -> None:
    readings = system(tmp_path, {})
    assert readings.read() == MemoryReading([])


def test_cgroup_v2_limits_include_ancestors(tmp_path: Path) -> None:
    readings = system(
        tmp_path,
        {
            "proc/meminfo": MEMINFO,
            "proc/self/cgroup": "0::/system.slice/edgecache.service\n",
            "proc/pressure/memory": "some avg10=50.00 avg60=0.00 avg300=0.00 total=1\nfull avg10=9.00 avg60=0.00\n",
            "sys/fs/cgroup/cgroup.controllers": "cpu memory\n",
            **cgroup("system.slice", memory__max=3000 * MIB, memory__high="max", memory__current=100 * MIB),
            **cgroup(
                "system.slice/edgecache.service",
                memory__max=512 * MIB,
                memory__high=400 * MIB,
                memory__current=300 * MIB,
                memory__stat=f"anon {90 * MIB}\nactive_file {60 * MIB}\ninactive_file {40 * MIB}\n"
                f"file_dirty {8 * MIB}\nfile_writeback {2 * MIB}\nslab_reclaimable {5 * MIB}",
                memory__pressure="some avg10=12.50 avg60=3.00 avg300=0.00 total=123\nfull avg10=0.00",
            ),
        },
    )
    own = MemoryLimit(400 * MIB, 300 * MIB - (105 - 10) * MIB)
    assert readings.read() == MemoryReading([MACHINE, own, MemoryLimit(3000 * MIB, 100 * MIB)], 0.125)


def test_a_container_sees_its_own_cgroup_as_the_root(tmp_path: Path) -> None:
    readings = system(
        tmp_path,
        {
            "proc/self/cgroup": "0::/\n",
            "sys/fs/cgroup/cgroup.controllers": "memory\n",
            **cgroup(".", memory__max=256 * MIB, memory__current=64 * MIB),
        },
    )
    assert readings.read() == MemoryReading([MemoryLimit(256 * MIB, 64 * MIB)])


def test_unlimited_cgroups_are_ignored(tmp_path: Path) -> None:
    readings = system(
        tmp_path,
        {
            "proc/self/cgroup": "0::/a\n",
            "sys/fs/cgroup/cgroup.controllers": "memory\n",
            **cgroup("a", memory__max="max", memory__high="max", memory__current=64 * MIB),
        },
    )
    assert readings.read() == MemoryReading([])


def test_cgroup_v1_limit_is_read(tmp_path: Path) -> None:
    files = {
        "proc/self/cgroup": "9:name=systemd:/\n4:cpu,memory:/docker/abc\n0::/\n",
        **cgroup(
            "memory",
            memory__limit_in_bytes=512 * MIB,
            memory__usage_in_bytes=300 * MIB,
            memory__stat=f"cache 7\nactive_file 9\ntotal_active_file {60 * MIB}\ntotal_inactive_file {40 * MIB}\n"
            f"total_dirty {8 * MIB}\ntotal_writeback {2 * MIB}",
        ),
    }
    assert system(tmp_path, files).read() == MemoryReading([MemoryLimit(512 * MIB, 210 * MIB)])


def test_cgroup_v1_unlimited_sentinel_is_ignored(tmp_path: Path) -> None:
    files = cgroup("memory", memory__limit_in_bytes=9223372036854771712, memory__usage_in_bytes=5)
    assert system(tmp_path, {"proc/self/cgroup": "4:memory:/\n", **files}).read() == MemoryReading([])


def test_non_numeric_values_are_ignored(tmp_path: Path) -> None:
    files = {
        "proc/meminfo": "MemTotal: lots\n\nMemAvailable\n",
        "proc/self/cgroup": "nonsense\n::\n",
        "proc/pressure/memory": "some avg10=never\n",
    }
    assert system(tmp_path, files).read() == MemoryReading([])


def test_this_machine_can_be_read() -> None:
    readings = MemoryMonitor()
    for bound in readings.read().limits:
        assert 0 < bound.used_bytes < bound.limit_bytes

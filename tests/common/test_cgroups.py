"""Tests for reading CPU quotas and memory limits."""

import os

import pytest
from edgecache.common import system
from edgecache.common.cgroups import read_cpu_quota, read_memory_limit

V1_PERIOD = {"cpu/cpu.cfs_period_us": "100000"}


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/a/b", {"cgroup.controllers": "", "a/cpu.max": "150000 100000", "a/b/cpu.max": "400000 100000"}, 1.5),
        ("0::/a", {"cgroup.controllers": "", "a/cpu.max": "max 100000"}, None),
        ("0::/on/the/host", {"cgroup.controllers": "", "cpu.max": "25000 50000"}, 0.5),
        ("0::/", {"cgroup.controllers": "", "cpu.max": "1 0"}, None),
        ("3:cpu,cpuacct:/docker/1\n2:cpuset:/", {"cpu/cpu.cfs_quota_us": "200000", **V1_PERIOD}, 2),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", **V1_PERIOD}, None),
        ("", {}, None),
    ],
)
def test_tightest_quota_applies(membership, files, expected, tmp_path):
    write_cgroups(tmp_path, membership, files)
    assert read_cpu_quota(tmp_path) == expected


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/a/b", {"cgroup.controllers": "", "a/memory.max": "4096", "a/b/memory.max": "max"}, 4096),
        ("4:memory:/docker/1", {"memory/memory.limit_in_bytes": "8192"}, 8192),
        ("0::/a", {"cgroup.controllers": "", "a/memory.max": "4096", "a/memory.high": "2048"}, 2048),
        ("4:memory:/", {"memory/memory.limit_in_bytes": "9223372036854771712"}, None),
        ("", {}, None),
    ],
)
def test_tightest_memory_limit_applies(membership, files, expected, tmp_path):
    write_cgroups(tmp_path, membership, files)
    assert read_memory_limit(tmp_path) == expected


def test_memory_total_of_a_container_is_a_limit(tmp_path):
    write_cgroups(tmp_path, "0::/a", {"cgroup.controllers": "", "a/memory.max": "4096"})
    (tmp_path / "proc/meminfo").write_text("MemTotal: 2 kB\n")
    assert read_memory_limit(tmp_path) == 2048


def write_cgroups(root, membership, files):
    files = {"proc/self/cgroup": membership} | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text + "\n")


@pytest.mark.parametrize(("quota", "expected"), [(None, 8), (0.25, 1), (1.2, 1), (2.9, 3), (64, 8)])
def test_cpu_count_respects_the_quota(quota, expected, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)), raising=False)
    monkeypatch.setattr(system, "read_cpu_quota", lambda: quota)
    assert system.cpu_count() == expected

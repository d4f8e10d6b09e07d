"""Tests for reserving the arena's address space under system limits."""

from __future__ import annotations

import errno
import mmap
import subprocess
import sys
from pathlib import Path

import pytest
from edgecache.node.tiers.memory import address_space
from edgecache.node.tiers.memory.address_space import HEADROOM_BYTES, clamp_to_address_space, map_private
from edgecache.node.tiers.memory.arena import Arena
from edgecache.protocol.errors import InvalidValue

MIB = 1024 * 1024


def limit_mappings(monkeypatch: pytest.MonkeyPatch, limit_bytes: int, error: Exception) -> None:
    """Make mappings larger than `limit_bytes` raise `error`."""
    real = mmap.mmap

    def map_(descriptor: int, length: int, **settings: int) -> mmap.mmap:
        if length > limit_bytes:
            raise error
        return real(descriptor, length, **settings)

    monkeypatch.setattr(mmap, "mmap", map_)


@pytest.mark.parametrize(
    "error",
    [OSError(errno.ENOMEM, "Cannot allocate memory"), OverflowError("Python int too large"), ValueError("too large")],
)
def test_limited_address_space_reduces_maximum_capacity(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    limit_mappings(monkeypatch, 200 * MIB, error)
    assert len(map_private(50 * MIB)) == 200 * MIB
    assert Arena(50 * MIB).capacity_bytes_max == 100 * MIB
    assert len(map_private(160 * MIB)) == 200 * MIB
    assert Arena(160 * MIB).capacity_bytes_max == 160 * MIB
    assert clamp_to_address_space(160 * MIB) == 160 * MIB
    assert clamp_to_address_space(2**50) == 160 * MIB
    message = f"{4 * 161 * MIB} bytes of address space for {161 * MIB} bytes of memory.*; {160 * MIB} bytes .*would fit"
    with pytest.raises(InvalidValue, match=message):
        map_private(161 * MIB)


def test_the_error_contains_the_systems_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    limit_mappings(monkeypatch, 0, OSError(errno.ENOMEM, "Cannot allocate memory"))
    with pytest.raises(InvalidValue, match="4194304 bytes of address space for 1048576 bytes of memory: Cannot"):
        Arena(MIB)


def test_reservation_is_minimal_without_overcommit(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    setting = tmp_path / "overcommit_memory"
    monkeypatch.setattr(address_space, "_OVERCOMMIT", setting)
    for mode, factor in (("0", 4), ("1", 4), ("2", 1.25)):
        setting.write_text(f"{mode}\n")
        assert len(map_private(64 * MIB)) == factor * 64 * MIB


def test_reservation_leaves_address_space_headroom() -> None:
    """Check under a real kernel limit that the suggested capacity fits and leaves headroom."""
    code = f"""
import mmap, re, resource, sys
from edgecache.node.tiers.memory.arena import Arena
from edgecache.protocol.errors import InvalidValue
taken = int(open("/proc/self/statm").read().split()[0]) * mmap.PAGESIZE
resource.setrlimit(resource.RLIMIT_AS, (taken + {1024 * MIB}, taken + {1024 * MIB}))
try:
    Arena({4096 * MIB})
except InvalidValue as error:
    fits = int(re.search(r"([0-9]+) bytes of memory would fit", str(error))[1])
arena = Arena(fits)
rest = mmap.mmap(-1, {HEADROOM_BYTES - MIB})
print(fits // {MIB})
"""
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert 600 < int(result.stdout) < 720

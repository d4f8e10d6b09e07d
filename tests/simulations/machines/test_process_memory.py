"""Garbage collector and huge page tuning have no lasting side effects."""

from __future__ import annotations

import gc
import subprocess
import sys
from collections.abc import Iterator

import pytest
from edgecache.simulations.machines import process_memory
from edgecache.simulations.machines.process_memory import freeze_heap, reduce_gc_frequency

from tests.spies import isolate

FREEZE_BUFFERS = """
from pathlib import Path
from edgecache.simulations.machines.process_memory import freeze_heap, reduce_gc_frequency

def read_resident_bytes():
    (line,) = (line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("VmRSS:"))
    return int(line.split()[1]) * 1024

buffers = [bytes([number]) * 100_000 for number in range(200)]
before = read_resident_bytes()
with reduce_gc_frequency():
    freeze_heap()
assert all(part == bytes([number]) * 100_000 for number, part in enumerate(buffers))
assert read_resident_bytes() < 1.5 * before  # A mostly used region is rounded up to whole 2 MB pages.
"""


@pytest.fixture(autouse=True)
def _freeze_again() -> Iterator[None]:
    """These tests undo the `gc.freeze()` of conftest.py, which would slow down every later full collection."""
    yield
    gc.freeze()


def test_run_restores_gc_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    isolate(monkeypatch, process_memory, "ctypes").CDLL = lambda name: None  # Leave the pages of this process alone.
    before = gc.get_threshold()
    with reduce_gc_frequency():
        freeze_heap()
        assert gc.get_freeze_count() > 0
        assert gc.get_threshold()[0] > before[0]
    assert gc.get_freeze_count() == 0
    assert gc.get_threshold() == before


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has this call")
def test_freeze_heap_preserves_memory_contents() -> None:
    """This runs in a small process, since moving the heap of pytest to huge pages takes more than a second."""
    subprocess.run([sys.executable, "-c", FREEZE_BUFFERS], check=True)

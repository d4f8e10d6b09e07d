"""Tests for the simulator's parallel map."""

import multiprocessing
import signal
import threading

import pytest
from edgecache.simulations.processes import map_with_progress


def wait_forever(item, progress):
    progress(1.0, "")
    signal.pause()


@pytest.mark.parametrize("item", [b"", bytes(1 << 20)], ids=["small", "larger than a pipe"])
def test_interrupt_leaves_no_worker_and_no_thread(item):
    """A thread of the pool that outlives the map races with Python's exit, which then prints a traceback."""

    def interrupt(fraction, status):
        if fraction:
            raise KeyboardInterrupt

    threads, children = set(threading.enumerate()), set(multiprocessing.active_children())
    with pytest.raises(KeyboardInterrupt):
        list(map_with_progress(wait_forever, [item] * 8, 2, interrupt))
    assert set(threading.enumerate()) <= threads
    assert set(multiprocessing.active_children()) <= children

"""A spy on a library sees only the calls of the module under test."""

import heapq

import numpy as np
import pytest
from edgecache.node.eviction import lru_k

from tests.spies import isolate, watch


def test_calls_from_other_modules_are_not_counted(monkeypatch):
    pushes, heap = watch(monkeypatch, isolate(monkeypatch, lru_k, "heapq"), "heappush"), []
    heapq.heappush(heap, 1)
    lru_k.heapq.heappush(heap, 2)
    assert (heap, pushes.call_count) == ([1, 2], 1)


@pytest.mark.parametrize(("library", "name"), [(heapq, "heappush"), (np, "sort")])
def test_library_cannot_be_watched_for_the_whole_process(monkeypatch, library, name):
    with pytest.raises(AssertionError, match="isolate"):
        watch(monkeypatch, library, name)

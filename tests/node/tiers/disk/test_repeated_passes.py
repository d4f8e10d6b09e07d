"""The disk's policy keeps a steady share of a data set that does not fit, and still follows a change of workload."""

import random

import pytest
from edgecache.node.tiers.disk.eviction_queues import EvictionQueues
from edgecache.simulations.machines.virtual_time import run

from benchmarks import epochs

ENTRIES = 400


class Cache:
    def __init__(self):
        self.rows, self._keys, self._free = {}, {}, list(range(1, ENTRIES + 1))
        self._queues = EvictionQueues(ENTRIES, ENTRIES, lambda row: 1, self._keys.__getitem__)

    def run_pass(self, numbers):
        hits = 0
        for key in (b"%d" % number for number in numbers):
            if key in self.rows:
                hits += 1
                self._queues.hit(self.rows[key])
                continue
            while not self._free:
                self.evict(1)
            row = self.rows[key] = self._free.pop()
            self._keys[row] = key
            self._queues.admit(row)
        self._queues.check(sorted(self.rows.values()))
        return hits / len(numbers)

    def evict(self, steps):
        for _ in range(steps):
            if victim := self._queues.try_evict():
                self._free.append(self.rows.pop(self._keys[victim]))

    def clear(self):
        while self.rows:
            self._free.append(self.rows.popitem()[1])
            self._queues.remove(self._free[-1])


@pytest.mark.parametrize("shuffles", [False, True])
@pytest.mark.parametrize("fraction", [0.9, 0.67, 0.55, 0.3])
def test_every_pass_hits_most_of_what_fits_even_after_a_clear(fraction, shuffles):
    cache, rng = Cache(), random.Random(0)
    for first in (0, 10_000):
        numbers, ratios = list(range(first, first + round(ENTRIES / fraction))), []
        for _ in range(8):
            if shuffles:
                rng.shuffle(numbers)
            ratios.append(cache.run_pass(numbers))
        assert min(ratios[1:]) >= 0.8 * fraction
        cache.clear()


def test_batches_that_evict_in_advance_still_fill_the_main_queue():
    cache = Cache()
    cache.run_pass(range(350))
    cache.evict(45)
    cache.run_pass(range(350, 600))
    assert cache.run_pass(range(600)) * 600 >= 0.88 * ENTRIES


def test_new_data_set_displaces_an_abandoned_one():
    cache = Cache()
    for _ in range(4):
        cache.run_pass(range(600))
    assert [cache.run_pass(range(1000, 1300)) for _ in range(3)][-1] >= 0.8


@pytest.mark.parametrize(("fraction", "shuffles", "restarts"), [(0.67, False, False), (0.25, False, True)])
def test_demotions_from_memory_do_not_disturb_the_passes(fraction, shuffles, restarts):
    assert min(run(epochs.measure(fraction, 3, shuffles=shuffles, restarts=restarts))) >= 0.8 * fraction

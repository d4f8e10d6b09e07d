"""The three terms of an entry's importance, and how their weights are learned."""

import math
from array import array

import numpy as np
import pytest
from edgecache.node.eviction.importance import LEARNING_RATE, WEIGHTS, ImportanceModel
from edgecache.node.eviction.policy import EvictionHints
from edgecache.node.eviction.slots import SlotMap

ONES = 2**64 - 1


class Entries:
    """Entries whose keys are their slots."""

    def __init__(self, *hints):
        self.last = array("I")
        self.slots = SlotMap(self.last)
        self.model = ImportanceModel(self.slots, self.last)
        for key, each in enumerate(hints):
            self.add(key, each)

    def add(self, key, hints, size=1):
        slot = self.slots.add(key)
        self.last[slot] = 1
        self.model.admit(slot, size, hints)

    def terms(self, accesses=()):
        return self.model._terms(np.arange(len(self.last)), list(map(np.array, accesses)), 100, 10)

    def score(self, slots, now, last_access=lambda key: 0):
        return self.model.score(np.array(slots), [], now, len(self.last), last_access)


def test_frequency_sums_the_decayed_accesses():
    frequencies = np.array([1 + 1 / math.e, math.e**-2])
    terms = Entries(*[EvictionHints()] * 3).terms([(100, 60, 0), (80, 0, 0)])
    assert terms[0] == pytest.approx([*frequencies / (frequencies + frequencies.mean()), 0.5])
    assert terms[1:].tolist() == [[0.5] * 3] * 2


def test_cost_is_time_times_size_relative_to_the_mean():
    entries = Entries(EvictionHints(cost_ms=1.0), EvictionHints())
    entries.add(2, EvictionHints(cost_ms=2.0), size=4)
    assert entries.terms()[2] == pytest.approx([1 / 5.5, 0.5, 8 / 12.5])


def test_uniqueness_is_the_distance_to_the_nearest_entry_that_shares_a_band():
    sketches = [ONES, ONES >> 16, ONES >> 4 ^ 0xFF, 1, ONES >> 48]
    uniqueness = Entries(*(EvictionHints(sketch=sketch) for sketch in sketches)).terms()[1]
    assert uniqueness == pytest.approx([1 - math.cos(math.pi * bits / 64) for bits in (32, 16, 12, 32, 15)])


def test_neither_a_free_slot_nor_the_entrys_own_is_a_neighbor():
    entries = Entries(EvictionHints(sketch=ONES))
    entries.slots.release(0)
    entries.add(0, EvictionHints(sketch=ONES))
    entries.last[0] = 0
    entries.add(1, EvictionHints(sketch=ONES))
    assert entries.terms()[1].tolist() == [1, 1]


def test_importance_is_relative_to_a_mean_that_follows_the_scored_share():
    entries = Entries(*[EvictionHints()] * 3, EvictionHints(sketch=1))
    assert entries.score([0, 1], 1) == pytest.approx([1, 1])
    assert entries.score([3], 2) == pytest.approx([0.65 / (0.5 + 0.15 / 4)])


@pytest.mark.parametrize(("now", "used_at", "gain"), [(11, 11, 0), (12, 10, 0), (12, 11, 0.25)])
def test_term_gains_weight_a_turnover_after_it_predicted_an_access(now, used_at, gain):
    entries = Entries(EvictionHints(), EvictionHints(sketch=1))
    entries.score([0, 1], 10)
    entries.score([0, 1], now, lambda key: used_at if key == 1 else 0)
    weights = np.array(WEIGHTS) * [1, math.exp(LEARNING_RATE * gain), 1]
    assert entries.model.weights == pytest.approx(weights / weights.sum())


def test_accesses_count_by_their_cost():
    entries = Entries(EvictionHints(cost_ms=1.0), EvictionHints(cost_ms=4.0))
    for now in 10, 12:
        entries.score([0, 1], now, lambda key: 11)
    cheap, dear = 1 / 3.5, 4 / 6.5
    weights = np.array(WEIGHTS) * [1, 1, math.exp(LEARNING_RATE * ((cheap + 4 * dear) / 5 - (cheap + dear) / 2))]
    assert entries.model.weights == pytest.approx(weights / weights.sum())

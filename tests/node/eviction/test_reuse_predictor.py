"""The bins and the training step of the model behind predictive LRU-K."""

import itertools

import numpy as np
import pytest
from edgecache.node.eviction import reuse_predictor
from edgecache.node.eviction.reuse_predictor import LEARNING_RATE, ReusePredictor, quarter_octave

AGE, LAST_GAP, COUNT, RATE = 0, 1, 4, 5


def quantize(*, turnover=1024, age=1, gap=0, count=1, rate=1.0, hints=()):
    gaps = (np.array([quarter_octave(gap)], np.uint8),) * 3
    hints = [np.array([hint], np.uint8) for hint in hints]
    bins = ReusePredictor().quantize(np.array([age]), gaps, np.array([count]), np.array([rate]), turnover, hints)
    return bins[:, 0].tolist()


@pytest.mark.parametrize("turnover", [1024, 65536])
@pytest.mark.parametrize(
    ("turnovers", "expected"), [(1 / 1024, 0), (1 / 64, 4), (1, 16), (1.5, 17), (2, 18), (999, 26)]
)
def test_times_are_binned_by_half_octaves_of_a_turnover(turnover, turnovers, expected):
    ticks = int(turnovers * turnover)
    bins = quantize(turnover=turnover, age=ticks, gap=ticks)
    assert (bins[AGE], bins[LAST_GAP]) == (expected, expected)


def test_gap_just_below_a_half_octave_stays_in_its_bin_and_no_gap_has_its_own():
    assert [quantize(gap=gap)[LAST_GAP] for gap in (1448, 1449, 0)] == [16, 17, 27]


def test_counts_are_exact_up_to_four_and_rates_have_three_bins_per_octave():
    assert [quantize(count=count)[COUNT] for count in (1, 2, 3, 4, 5, 6, 16, 255)] == [1, 2, 3, 4, 4, 5, 8, 11]
    assert [quantize(rate=rate)[RATE] for rate in (0.0, 1.0, 2.0, 4.0, 255.0)] == [0, 12, 15, 18, 27]


def test_hints_are_binned_within_their_tables():
    assert quantize(hints=(255, 255, 32, 24))[6:] == [127, 31, 32, 24]
    assert quantize(hints=(40, 40, 0, 0))[6:] == [20, 10, 0, 0]


def test_no_two_bins_share_a_weight():
    """Each table has one weight per combination of its inputs, and together the tables fill the array."""
    module, predictor = reuse_predictor, ReusePredictor()
    widths = [*[module.TIME_BINS] * 4, module.COUNT_BINS, module.RATE_BINS]
    widths += [module.SIZE_BINS, module.COST_BINS, module.STREAM_BINS, module.HOUR_BINS]
    used = []
    for one, other in itertools.combinations(range(10), 2):
        bins = np.zeros((10, widths[one] * widths[other]), np.uint8)
        bins[[one, other]] = np.indices((widths[one], widths[other])).reshape(2, -1)
        used.append(predictor._weight_indices(bins))
    tables = [np.unique(table) for table in np.concatenate(used, axis=1)]
    assert np.array_equal(np.concatenate(tables), np.arange(len(predictor._weights)))


def test_training_takes_adagrad_steps_on_the_logistic_loss():
    predictor, bins, weight, squares = ReusePredictor(), np.zeros((6, 3), np.uint8), 0.0, 1.0
    for _ in range(3):
        predictor.train(bins, np.array([True, True, False]))
        gradient = 3 / (1 + np.exp(-10 * weight)) - 2  # The three entries share their weight in all ten tables.
        squares += gradient**2
        weight -= LEARNING_RATE * gradient / np.sqrt(squares)
        assert predictor.score(bins) == pytest.approx(10 * weight)

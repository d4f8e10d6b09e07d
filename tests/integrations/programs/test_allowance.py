"""The allowance recognizes repeats within its bound, and a time budget holds work to its share."""

import random

from edgecache.integrations.programs.allowance import CHECKSUMS_MAX, Allowance, TimeBudget


def test_only_an_image_of_an_earlier_call_renews_the_allowance():
    allowance = Allowance(400)
    allowance.record_store(100)
    allowance.record_images([1, 1, 2])
    assert allowance.left_bytes == 0
    allowance.record_images([3, 2])
    assert allowance.left_bytes == 100


def test_beyond_the_bound_recent_images_and_a_sample_of_all_are_recognized_and_saves_are_rare():
    checksums = random.Random(0).sample(range(2**62), 3 * CHECKSUMS_MAX)
    allowance = Allowance(400)
    allowance.record_store(100)
    saved = []
    for checksum in checksums:
        allowance.record_images([checksum])
        if allowance.needs_saving:
            saved.append(len(allowance.take_snapshot()[1]))
    assert max(saved) <= CHECKSUMS_MAX
    assert sum(saved) <= 8 * len(checksums)
    assert all(allowance.has_seen([checksum]) for checksum in checksums[-1000:])
    assert all(allowance.has_seen(checksums[start : start + 128]) for start in range(0, len(checksums), 128))


def test_model_that_has_stored_nothing_saves_nothing():
    allowance = Allowance(400)
    allowance.record_images([1])
    assert not allowance.needs_saving
    assert not allowance.has_changed


def test_work_is_limited_to_its_share_of_the_models_time():
    budget = TimeBudget(0.01)
    total_s = 0.0
    for _ in range(1000):
        work_s = 0.0 if budget.is_spent else 0.5
        budget.record_call(1.0, work_s)
        total_s += work_s
    assert 9 <= total_s <= 10.5

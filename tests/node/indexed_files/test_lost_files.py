"""The list of lost files is bounded, merges without double counting, and survives a restart."""

import pytest
from edgecache.node.indexed_files.lost_files import LOSSES_MAX, LossFile, LostFiles, SavedLosses
from edgecache.protocol.keys import digest_of
from edgecache.protocol.messages import LOSS_REPORT_S, LOSSES_PER_MESSAGE_MAX, Loss, ReportLosses, encode

ENCODER = bytes(32)


def loss_of(number, remaining_s=100):
    return Loss(digest_of(b"%d" % number) + ENCODER, 0, 0, remaining_s)


def list_losses(numbers):
    lost = LostFiles(lambda: 0.0)
    for number in numbers:
        lost.record(loss_of(number))
    return lost


@pytest.mark.slow
@pytest.mark.parametrize(("count", "tolerance"), [(LOSSES_MAX, 0), (10 * LOSSES_MAX, 0.05)])
def test_overlapping_lists_merge_into_the_count_of_distinct_files(count, tolerance):
    one, other = list_losses(range(count * 2 // 3)), list_losses(range(count // 3, count))
    one.merge(other.losses(), other.sampled_share)
    assert len(one) <= LOSSES_MAX
    assert one.counts()[ENCODER] == pytest.approx(count, rel=tolerance)

    one.remove(loss_of(number).key for number in range(count // 2))
    assert one.counts()[ENCODER] == pytest.approx(count // 2, rel=2 * tolerance)
    one.remove(loss_of(number).key for number in range(count))
    assert (one.counts(), one.sampled_share) == ({}, 1)


def test_only_own_losses_count_as_new_and_the_longest_report_wins():
    lost = list_losses([0, 1])
    lost.merge([loss_of(0, 200), loss_of(1, 50), loss_of(2)], 1.0)
    assert lost.losses() == [loss_of(0, 200), loss_of(1), loss_of(2)]
    assert lost.losses(after_revision=1) == [loss_of(1)]


def test_largest_report_fits_in_a_message():
    largest = Loss(bytes(64), 2**53, 2**32 - 1, LOSS_REPORT_S)
    assert len(encode(ReportLosses([largest] * LOSSES_PER_MESSAGE_MAX, 0.5))) < 2**16


async def test_file_keeps_the_list_and_a_damaged_one_counts_as_empty(tmp_path):
    path, saved = tmp_path / "lost", SavedLosses([loss_of(0)], 0.5, [loss_of(1)])
    assert await LossFile(path).save(saved)
    assert LossFile(path).saved == saved
    path.write_bytes(path.read_bytes()[:-3])
    assert LossFile(path).saved == SavedLosses()
    assert not await LossFile(tmp_path / "missing" / "lost").save(saved)

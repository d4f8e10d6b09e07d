from edgecache.integrations.programs.tally import Tally, read_total, record
from edgecache.integrations.statistics import REASONS_MAX


def test_total_stays_readable_when_its_text_shrinks(tmp_path):
    record(str(tmp_path), Tally(hits=1, saved_s=0.015625))
    record(str(tmp_path), Tally(hits=2, saved_s=-0.015625))
    assert read_total(tmp_path) == Tally(hits=3)


def test_reasons_are_bounded_and_every_bypass_is_counted(tmp_path):
    for number in range(2 * REASONS_MAX):
        record(str(tmp_path), Tally(bypasses={str(number): 1}, notes=[str(number)]))
    total = read_total(tmp_path)
    assert (len(total.bypasses), len(total.notes)) == (REASONS_MAX + 1, REASONS_MAX)
    assert sum(total.bypasses.values()) == 2 * REASONS_MAX


def test_damaged_file_is_reported_and_the_others_count(tmp_path):
    record(str(tmp_path), Tally(hits=1))
    (tmp_path / "other.json").touch()
    assert read_total(tmp_path) == Tally(hits=1, notes=["the counts of a process could not be read"])


def test_process_may_outlive_the_command(tmp_path):
    record(str(tmp_path / "deleted"), Tally(hits=1))
    assert not list(tmp_path.iterdir())

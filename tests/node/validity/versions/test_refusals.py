"""The log of refused versions is bounded in size and age."""

from edgecache.node.validity.versions.refusals import REFUSALS_MAX, REMEMBER_S, RefusalLog


def test_only_the_latest_refusals_are_remembered_and_only_for_a_while():
    log, names = RefusalLog(), [f"encoder-{number}" for number in range(REFUSALS_MAX + 1)]
    for name in names[:-1]:
        log.record(name, "1")
    log.advance(10.0)
    log.record(names[0], "2")
    log.record(names[-1], "1")
    assert list(log.versions()) == [*names[2:-1], names[0], names[-1]]
    log.advance(REMEMBER_S)
    assert log.versions() == {names[0]: "2", names[-1]: "1"}

"""The table of flags is bounded, and errs rarely."""

from edgecache.node.eviction.key_flags import KeyFlags


def keys(start, stop):
    return [b"%d" % number for number in range(start, stop)]


def test_key_is_taken_once_and_only_with_its_seed():
    flags = KeyFlags(1024)
    assert [flags.take(b"a"), flags.add(b"a", 1), flags.add(b"a", 1)] == [False, True, False]
    assert [flags.take(b"a", 2), flags.take(b"a", 1), flags.take(b"a", 1)] == [False, True, False]


def test_ten_times_too_many_keys_displace_the_oldest_and_few_strangers_match():
    flags = KeyFlags(4096)
    for key in keys(0, 40_960):
        flags.add(key)
    assert sum(map(flags.take, keys(0, 20_000))) < 10
    assert sum(map(flags.take, keys(40_000, 40_960))) > 950

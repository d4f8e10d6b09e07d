"""Shadow caches replay a bounded sample of the keys at a matching capacity."""

from edgecache.node.eviction.frequency_sketch import key_digest
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.policy import NO_HINTS
from edgecache.node.eviction.s3_fifo import S3FIFO
from edgecache.node.eviction.shadow import ShadowCache, ShadowGroup

EVEN = [key for key in range(100) if key_digest(key) % 4 == 2]
ODD = [key for key in range(100) if key_digest(key) % 2]


def test_shadow_holds_exactly_its_capacity():
    shadow = ShadowCache(LRU(), 10)
    assert [shadow.access(key, size) for key, size in [("a", 4), ("b", 6), ("c", 11), ("d", 4)]] == [[], [], [], ["a"]]
    shadow.resize(10)
    assert list(shadow) == ["b", "d"]
    shadow.resize(9)
    assert ("b" in shadow, "d" in shadow) == (False, True)
    shadow.remove("b")
    shadow.remove("d")
    shadow.check()
    assert (shadow.access("e", 9), list(shadow)) == ([], ["e"])


def test_policy_of_a_shadow_learns_the_new_capacity():
    policy = S3FIFO(10)
    ShadowCache(policy, 10).resize(1000)
    assert policy._small_max == 100


def make_group(capacity, entries, keys=()):
    group = ShadowGroup(capacity, [lambda capacity: LRU()], entries)
    group.start()
    for key in keys:
        group.admit(key, 1, NO_HINTS)
    return group


def test_nothing_is_counted_before_the_start_and_starting_again_loses_nothing():
    group = ShadowGroup(4, [lambda capacity: LRU()], 4)
    group.admit(1, 1, NO_HINTS)
    assert (group.hits, group.accesses) == ([], 0)
    group.start()
    group.access([1, 1, 1, 1])
    group.start()
    group.decay(0.5)
    assert (group.hits, group.accesses) == ([1.5], 2)


def test_sample_capacity_and_counts_halve_together():
    group = make_group(6, 2, [*EVEN[:2], *ODD[:2]])
    group.access(EVEN[:2])
    assert len(group.sampled) == 4
    group.admit(ODD[2], 1, NO_HINTS)
    assert (list(group.sampled), list(group.shadows[0])) == (EVEN[:2], EVEN[:2])
    assert (group.hits, group.accesses) == ([1], 3.5)
    for key in ODD[3], *EVEN[2:4]:
        group.admit(key, 1, NO_HINTS)
    assert (list(group.sampled), list(group.shadows[0])) == (EVEN[:4], EVEN[1:4])
    group.resize(4)
    assert list(group.shadows[0]) == EVEN[2:4]
    group.resize(1)
    assert list(group.shadows[0]) == EVEN[3:4]


def test_shadows_start_at_the_latest_capacity():
    group = ShadowGroup(100, [lambda capacity: LRU()], 100)
    group.resize(2)
    group.start()
    for key in range(5):
        group.admit(key, 1, NO_HINTS)
    assert list(group.shadows[0]) == [3, 4]


def test_evicted_key_stays_in_the_shadows_but_a_deleted_key_does_not():
    group = make_group(4, 4, [1, 2, 3])
    group.record_eviction(1)
    group.remove(2)
    assert (list(group.sampled), list(group.shadows[0])) == ([3], [1, 3])

"""Tests for the characteristic behavior of each published policy."""

from __future__ import annotations

import random

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.lru_k import LRUK
from edgecache.node.eviction.policy import EvictionPolicy
from edgecache.node.eviction.published.arc import ARC
from edgecache.node.eviction.published.belady import Belady
from edgecache.node.eviction.published.fifo import FIFO
from edgecache.node.eviction.published.lfu import LFU
from edgecache.node.eviction.published.lirs import LIRS
from edgecache.node.eviction.published.sieve import Sieve
from edgecache.node.eviction.published.two_q import TwoQ
from edgecache.node.eviction.published.w_tinylfu import WTinyLFU
from edgecache.node.eviction.s3_fifo import S3FIFO
from edgecache.node.eviction.slots import TIME_MAX

from .helpers import reference_lru_k

Policy = EvictionPolicy[str]


def victims(policy: Policy, accesses: str, capacity: int) -> str:
    """Replay a trace with one letter per access and return the evicted keys."""
    resident: set[str] = set()
    evicted = ""
    for key in accesses:
        if key in resident:
            policy.hit(key)
            continue
        if len(resident) == capacity:
            victim = policy.evict()
            resident.remove(victim)
            evicted += victim
        policy.admit(key)
        resident.add(key)
    return evicted


def hits(policy: EvictionPolicy[int], accesses: list[int], capacity: int) -> int:
    resident: set[int] = set()
    count = 0
    for key in accesses:
        if key in resident:
            count += 1
            policy.hit(key)
            continue
        if len(resident) == capacity:
            resident.remove(policy.evict())
        policy.admit(key)
        resident.add(key)
    return count


def scanned(rounds: int = 60, scan: int = 15) -> list[int]:
    """Return a trace in which rounds over ten hot keys alternate with scans."""
    scan_keys = iter(range(1000, 1_000_000))
    return [
        access for _ in range(rounds) for access in [*range(10), *range(10), *(next(scan_keys) for _ in range(scan))]
    ]


def test_fifo_ignores_accesses() -> None:
    assert victims(FIFO(), "abcaaad", 3) == "a"


def test_lru_keeps_most_recently_used() -> None:
    assert victims(LRU(), "abcad", 3) == "b"


def test_lfu_ranks_by_frequency_then_recency() -> None:
    assert victims(LFU(), "aaabbbccd", 3) == "c"
    assert victims(LFU(), "aabbccabcd", 3) == "a"


def test_lru_2_evicts_largest_backward_distance() -> None:
    assert victims(LRUK(2, correlated_share=0.0), "aabcbcad", 3) == "a"


def test_lru_2_coalesces_correlated_accesses() -> None:
    assert victims(LRUK(2, correlated_share=0.0), "abcbcaabcd", 3) == "b"
    assert victims(LRUK(2, correlated_share=0.4), "abcbcaabcd", 3) == "a"


def test_lru_2_protects_entry_during_correlated_period() -> None:
    # c has only one access, but is still in its correlated period.
    assert victims(LRUK(2, correlated_share=0.4), "aabbcd", 3) == "a"


def test_lru_2_retains_history_of_evicted_entries() -> None:
    assert victims(LRUK(2, correlated_share=0.0), "abcade", 2) == "abcd"
    assert victims(LRUK(2, correlated_share=0.0, history_per_entry=0), "abcade", 2) == "abca"


def test_lru_3_requires_three_accesses() -> None:
    assert victims(LRUK(2, correlated_share=0.0), "aaabbcbcd", 3) == "a"
    assert victims(LRUK(3, correlated_share=0.0), "aaabbcbcd", 3) == "c"


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.0, 0.3])
@pytest.mark.parametrize("k", [1, 2, 3])
def test_lru_k_matches_reference_implementation(k: int, share: float) -> None:
    rng = random.Random(k)
    accesses = [min(int(rng.paretovariate(0.5)), 900) for _ in range(8000)]
    policy: LRUK[int] = LRUK(k, share, history_per_entry=50)
    evicted: list[int] = []
    for key in accesses:
        if key in policy:
            policy.hit(key)
            continue
        if len(policy) == 150:
            evicted.append(policy.evict())
        policy.admit(key)
    policy.check()
    assert evicted == reference_lru_k(k, share, accesses, 150)


@pytest.mark.slow
def test_lru_2_survives_clock_overflow() -> None:
    early: LRUK[int] = LRUK(2)
    late: LRUK[int] = LRUK(2)
    late._now = TIME_MAX - 5000
    rng = random.Random(4)
    for _ in range(20_000):
        key = min(int(rng.paretovariate(0.6)), 200)
        if key in early:
            early.hit(key)
            late.hit(key)
            continue
        if len(early) == 40:
            assert early.evict() == late.evict()
        early.admit(key)
        late.admit(key)
    late.check()
    assert late._now < TIME_MAX - 5000


def test_2q_keeps_only_entries_that_returned() -> None:
    policy: TwoQ[str] = TwoQ(4)
    assert victims(policy, "aaabcde", 4) == "a"  # Hits in the FIFO do not count.
    policy.evict()
    policy.admit("a")
    for key in "fghij":
        policy.evict()
        policy.admit(key)
    assert "a" in policy


def test_scan_resistant_policies_survive_a_scan() -> None:
    accesses = scanned()
    lru = hits(LRU(), accesses, 20)
    assert lru == 600  # Only each entry's second access in a round is a hit.
    scan_proof: list[EvictionPolicy[int]] = [TwoQ(20), LIRS(20), S3FIFO(20), WTinyLFU(20), ARC(20), LRUK(2)]
    for policy in scan_proof:
        assert hits(policy, accesses, 20) > 1.1 * lru, policy


def test_arc_grows_list_on_ghost_hit() -> None:
    policy: ARC[str] = ARC(4)
    victims(policy, "aabbcdef", 4)
    assert policy._recent_target == 0.0
    policy.evict()
    policy.admit("c")  # This is a ghost hit in the recency list.
    assert policy._recent_target >= 1.0
    policy.check()


def test_lirs_keeps_part_of_a_loop_larger_than_itself() -> None:
    loop = list(range(25)) * 20
    assert hits(LRU(), loop, 20) == 0
    assert hits(LIRS(20), loop, 20) > 0.7 * hits(Belady(loop), loop, 20)


def test_sieve_does_not_move_survivors() -> None:
    assert victims(Sieve(), "abcdab" + "efg", 4) == "cde"  # The hand has already passed a and b.


def test_s3_fifo_drops_one_hit_wonders_and_keeps_returning_ghosts() -> None:
    policy: S3FIFO[int] = S3FIFO(20)
    hits(policy, list(range(40)), 20)
    assert 18 <= len(policy._main) <= 20
    assert 39 in policy
    ghost = policy.evict()
    policy.admit(ghost)
    assert ghost in policy._main


def test_s3_fifo_expires_oldest_ghosts() -> None:
    policy: S3FIFO[int] = S3FIFO(20)
    hits(policy, list(range(40)), 20)
    ghost = policy.evict()
    for key in range(100, 130):
        policy.admit(key)
        policy.evict()
    policy.admit(ghost)
    assert ghost not in policy._main


def test_w_tinylfu_admits_by_frequency() -> None:
    policy: WTinyLFU[int] = WTinyLFU(10)
    hits(policy, list(range(10)) * 3, 10)
    hits_of_the_many = [10] * 6 + [11]
    resident = set(range(10))
    for key in hits_of_the_many:
        if key in resident:
            policy.hit(key)
        else:
            resident.remove(policy.evict())
            policy.admit(key)
            resident.add(key)
    assert 10 in policy
    assert 11 in policy


def test_belady_evicts_the_entry_needed_last() -> None:
    assert victims(Belady("abcdabxacb"), "abcdabxacb", 3) == "cda"


def test_belady_equals_an_exhaustive_search() -> None:
    rng = random.Random(5)
    for _ in range(50):
        accesses = [rng.randrange(5) for _ in range(10)]
        assert hits(Belady(accesses), accesses, 2) == _most_hits(accesses, frozenset(), 2)


def _most_hits(accesses: list[int], resident: frozenset[int], capacity: int) -> int:
    if not accesses:
        return 0
    first, rest = accesses[0], accesses[1:]
    if first in resident:
        return 1 + _most_hits(rest, resident, capacity)
    if len(resident) < capacity:
        return _most_hits(rest, resident | {first}, capacity)
    return max(_most_hits(rest, resident - {victim} | {first}, capacity) for victim in sorted(resident))


def test_belady_drops_stale_priorities_and_keeps_its_order():
    policy = Belady(trace := "abcde" * 200 + "edcba")
    victims(policy, trace[:-5], 5)
    policy.check()
    policy.remove("b")
    assert [policy.evict() for _ in range(4)] == list("acde")


@pytest.mark.parametrize("make", [ARC, S3FIFO, LIRS, TwoQ, WTinyLFU])
def test_policy_can_be_drained_and_shrunk_whichever_queue_holds_its_entries(make):
    policy = make(6)
    victims(policy, "aabbccddeeffgahbicjd" * 3, 6)
    policy.resize(2)
    while len(policy):
        policy.check()
        policy.evict()
    policy.admit("z", 2)
    assert policy.evict() == "z"

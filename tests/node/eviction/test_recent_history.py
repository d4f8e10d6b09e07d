"""The policies act on accesses and evictions that they have only buffered, also while their clock overflows."""

from edgecache.node.eviction.lru_k import LRUK
from edgecache.node.eviction.predictive_lru_k import QUEUES, RECENCY, PredictiveLRUK
from edgecache.node.eviction.slots import TIME_MAX

from .test_amortized_work import fill
from .test_predictive_lru_k import lead


def test_entry_that_returns_at_once_regains_its_history():
    policy = LRUK(3, correlated_share=0.0)
    policy.admit("back")
    policy.evict()
    policy.admit("back")
    policy.hit("back")
    policy.admit("new")
    assert policy.evict() == "new"


def test_entry_evicted_just_before_the_clock_overflows_keeps_its_history():
    policy = LRUK(2, correlated_share=0.0)
    policy._now = TIME_MAX - 2
    policy.admit("back")
    policy.evict()
    for key in "older", "back", "newer":
        policy.admit(key)
    assert [policy.evict() for _ in range(3)] == ["older", "newer", "back"]


def test_entry_with_an_old_second_last_access_joins_the_ranking_when_its_period_ends():
    policy = LRUK(2, correlated_share=0.1)
    fill(policy, 200)
    for key in [*range(1, 200), *[199] * 50, 0]:
        policy.hit(key)
    assert policy.evict() == 1
    for _ in range(50):
        policy.hit(199)
    assert [policy.evict() for _ in range(2)] == [0, 2]


def test_lru_expert_spares_a_candidate_that_is_read_after_the_clock_overflows():
    policy = PredictiveLRUK(10)
    policy._now = TIME_MAX - 11
    fill(policy, 10)
    lead(policy, RECENCY)
    assert policy.evict() == 0
    policy.hit(1)
    lead(policy, RECENCY)
    assert policy.evict() == 2


def test_s3_fifo_expert_keeps_its_order_through_several_overflows():
    policy = PredictiveLRUK(10)
    for key in range(3):
        policy._now = TIME_MAX - 3
        for part in range(4):
            policy.admit(4 * key + part)
    lead(policy, QUEUES)
    assert [policy.evict() for _ in range(12)][4:] == list(range(4, 12))


def test_s3_fifo_expert_circles_its_main_queue_until_an_entry_has_no_hits_left():
    policy = fill(PredictiveLRUK(3), 3)
    lead(policy, QUEUES)
    policy.hit_many([0, 0, 1, 1])
    assert policy.evict() == 2  # The others move to the main queue.
    policy.hit_many([0, 0, 0, 1, 1])
    assert policy.evict() == 1

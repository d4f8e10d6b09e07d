"""Contract tests that apply to every eviction policy."""

from __future__ import annotations

import functools
import itertools
import random
import subprocess
import sys
from collections.abc import Callable, Sequence

import pytest
from edgecache.node.eviction.policies import POLICIES
from edgecache.node.eviction.policy import EvictionPolicy, SupportsCounters
from edgecache.node.eviction.published.belady import Belady
from hypothesis import example, given
from hypothesis import strategies as st

from tests.seeds import soaked

CAPACITY = 20

Policy = EvictionPolicy[int]
PolicyFactory = Callable[[int, Sequence[int]], Policy]


def online(name: str) -> PolicyFactory:
    return lambda capacity, accesses: POLICIES[name](capacity)


FACTORIES = {name: online(name) for name in POLICIES} | {"belady": lambda capacity, accesses: Belady(accesses)}

every_policy = pytest.mark.parametrize("factory", FACTORIES.values(), ids=FACTORIES.keys())

ACCESS = st.tuples(st.just("use"), st.integers(0, 40), st.integers(1, 8))
REMOVE = st.tuples(st.just("remove"), st.integers(0, 40), st.just(0))
EVICT = st.tuples(st.just("evict"), st.just(0), st.just(0))
RESIZE = st.tuples(st.just("resize"), st.just(0), st.integers(8, 60))
OPERATIONS = st.lists(st.one_of(ACCESS, ACCESS, ACCESS, ACCESS, REMOVE, EVICT, RESIZE), max_size=300)


class Store:
    """A minimal reference store against which policies are checked."""

    def __init__(self, policy: Policy, capacity: int) -> None:
        self.policy = policy
        self.capacity = capacity
        self.sizes: dict[int, int] = {}
        self.victims: list[int] = []
        self.hits = 0

    def access(self, key: int, size: int = 1) -> None:
        if key in self.sizes:
            self.hits += 1
            self.policy.hit(key)
            return
        while sum(self.sizes.values()) + size > self.capacity:
            self.evict()
        self.policy.admit(key, size)
        self.sizes[key] = size

    def evict(self) -> None:
        victim = self.policy.evict()
        del self.sizes[victim]  # A KeyError means that the victim was not resident.
        self.victims.append(victim)

    def remove(self, key: int) -> None:
        self.policy.remove(key)
        del self.sizes[key]

    def resize(self, capacity: int) -> None:
        self.capacity = capacity
        self.policy.resize(capacity)
        self.policy.check()
        while sum(self.sizes.values()) > capacity:
            self.evict()


def accessed_keys(operations: list[tuple[str, int, int]]) -> list[int]:
    return [key for operation, key, _ in operations if operation == "use"]


def replay(policy: Policy, keys: list[int], capacity: int = CAPACITY) -> Store:
    store = Store(policy, capacity)
    for key in keys:
        store.access(key)
    return store


def skewed(seed: int, requests: int = 2000, keys: int = 200) -> list[int]:
    rng = random.Random(seed)
    return [min(int(rng.paretovariate(0.6)), keys) for _ in range(requests)]


@pytest.mark.slow
@every_policy
@given(operations=OPERATIONS)
@example(operations=[("resize", 0, 8), ("use", 0, 8), ("use", 0, 8)])
def test_invariants_hold_after_random_operations(
    factory: PolicyFactory, operations: list[tuple[str, int, int]]
) -> None:
    store = Store(factory(CAPACITY, accessed_keys(operations)), CAPACITY)
    for operation, key, size in operations:
        if operation == "use":
            store.access(key, size)
        elif operation == "remove" and key in store.sizes:
            store.remove(key)
        elif operation == "evict" and store.sizes:
            store.evict()
        elif operation == "resize":
            store.resize(size)
        store.policy.check()
        assert len(store.policy) == len(store.sizes)
        assert [other for other in range(41) if other in store.policy] == sorted(store.sizes)


@every_policy
def test_a_store_may_be_emptied_and_filled_again(factory: PolicyFactory) -> None:
    keys = [*range(CAPACITY), *range(CAPACITY)]
    store = replay(factory(CAPACITY, keys), keys[:CAPACITY])
    for _ in range(CAPACITY):
        store.evict()
    assert sorted(store.victims) == list(range(CAPACITY))
    assert len(store.policy) == 0
    for key in range(CAPACITY):
        store.access(key)
    store.policy.check()
    assert store.hits == 0
    assert len(store.policy) == CAPACITY


@every_policy
def test_capacity_of_one_entry(factory: PolicyFactory) -> None:
    keys = skewed(seed=1, requests=150)
    store = replay(factory(1, keys), keys, capacity=1)
    assert store.hits == sum(previous == current for previous, current in itertools.pairwise(keys))


@every_policy
def test_nothing_is_evicted_while_everything_fits(factory: PolicyFactory) -> None:
    keys = [key % CAPACITY for key in skewed(seed=2)]
    assert replay(factory(CAPACITY, keys), keys).victims == []


@every_policy
def test_eviction_is_deterministic(factory: PolicyFactory) -> None:
    keys = skewed(seed=3, requests=1000)
    assert replay(factory(CAPACITY, keys), keys).victims == replay(factory(CAPACITY, keys), keys).victims


@every_policy
@pytest.mark.parametrize("seed", [0, *soaked(range(1, 5))])
def test_no_policy_beats_belady(factory: PolicyFactory, seed: int) -> None:
    keys = skewed(seed)
    assert replay(factory(CAPACITY, keys), keys).hits <= replay(Belady(keys), keys).hits


@functools.cache
def hit_ratio_after_resize(name: str, before: int) -> float:
    first, rest = skewed(seed=4, requests=1000), skewed(seed=5, requests=1500)
    store = replay(POLICIES[name](before), first, before)
    store.resize(CAPACITY)
    store.hits = 0
    for key in rest:
        store.access(key)
    store.policy.check()
    return store.hits / len(rest)


@pytest.mark.slow
@pytest.mark.parametrize("name", POLICIES)
@pytest.mark.parametrize("before", [CAPACITY // 4, 4 * CAPACITY])
def test_resized_policy_converges_to_new_policy_of_same_size(name: str, before: int) -> None:
    assert abs(hit_ratio_after_resize(name, before) - hit_ratio_after_resize(name, CAPACITY)) < 0.02


VICTIMS_OF_BYTES = """
import hashlib
from edgecache.node.eviction.policies import POLICIES
for name in POLICIES:
    policy, resident = POLICIES[name](20), set()
    for number in range(750):
        key = hashlib.sha256(bytes([number * number % 251 % 97])).digest()
        if key in resident:
            policy.hit(key)
            continue
        if len(resident) == 20:
            resident.remove(victim := policy.evict())
            print(name, victim.hex())
        policy.admit(key)
        resident.add(key)
"""


@pytest.mark.slow
def test_the_victims_do_not_depend_on_the_hash_seed() -> None:
    def victims(hash_seed: str) -> bytes:
        environment = {"PYTHONHASHSEED": hash_seed}
        return subprocess.run(
            [sys.executable, "-c", VICTIMS_OF_BYTES], env=environment, capture_output=True, check=True
        ).stdout

    assert victims("1") == victims("2") != b""


def test_learning_policies_have_counters() -> None:
    rng = random.Random(1)
    adaptive, predictive = POLICIES["adaptive-lru-k"](64), POLICIES["predictive-lru-k"](64)
    for policy in (adaptive, predictive):
        for _ in range(5000):
            key = min(int(rng.paretovariate(0.7)), 500)
            if key in policy:
                policy.hit(key)
                continue
            while len(policy) >= 64:
                policy.evict()
            policy.admit(key)
    assert isinstance(adaptive, SupportsCounters)
    assert isinstance(predictive, SupportsCounters)
    assert adaptive.counters()["k"] in range(1, 6)
    counters = predictive.counters()
    assert counters["leader"] in ("forecast", "lru", "s3-fifo")
    assert 0 <= counters["regret"] < 0.05

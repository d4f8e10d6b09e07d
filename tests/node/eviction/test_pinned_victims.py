"""Pins every decision of the policies whose victims are the same on all platforms.

The benchmarks compare policies by hit ratios that differ by a point or less, which a slip in a queue's accounting can
change without breaking any invariant. If you change a policy on purpose, measure it again and update its row.
"""

import random
import zlib

import pytest
from edgecache.node.eviction.policies import POLICIES
from edgecache.node.eviction.policy import NO_HINTS, EvictionHints
from edgecache.node.eviction.published import w_tinylfu
from edgecache.node.eviction.published.lirs import LIRS


def draw_keys(rng, count):
    """Yield keys from phases that favor frequency, recency and neither, in turn."""
    for now in range(count):
        phase, draw = now // 400 % 3, rng.random()
        if phase == 0:
            yield int(150 * draw**3)
        elif phase == 1:
            yield 1000 + now // 4 - int(60 * draw**2)
        else:
            yield now % 70 if draw < 0.7 else 5000 + now


def replay(make, capacities, *, size_of=lambda number: 1, key_of=int, hints_of=lambda number: NO_HINTS):
    """Return the hits and a checksum of the victims, with a few deletes and 600 requests at each capacity."""
    rng, policy, sizes, hits, victims = random.Random(0), make(capacities[0]), {}, 0, []

    def make_room(size):
        while sum(sizes.values()) + size > capacity:
            victims.append(policy.evict())
            del sizes[victims[-1]]

    for now, number in enumerate(draw_keys(rng, 600 * len(capacities))):
        key = key_of(number)
        if now % 600 == 0:
            policy.resize(capacity := capacities[now // 600])
            policy.check()
            make_room(0)
        if key not in sizes:
            make_room(size_of(number))
            policy.admit(key, size_of(number), hints_of(number))
            sizes[key] = size_of(number)
        elif rng.random() < 0.05:
            policy.remove(key)
            del sizes[key]
        else:
            policy.hit(key)
            hits += 1
    return hits, zlib.crc32(repr(victims).encode())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("fifo", (944, 3777649608)),
        ("lru", (1008, 1430131007)),
        ("lfu", (779, 3620565774)),
        ("lru-2", (1044, 3407451059)),
        ("2q", (881, 2261179061)),
        ("arc", (940, 166207775)),
        ("lirs", (865, 819707739)),
        ("sieve", (856, 4054408868)),
        ("s3-fifo", (878, 2680084335)),
        ("w-tinylfu", (826, 3426625483)),
        ("adaptive-lru-k", (1075, 661867257)),
    ],
)
def test_victims_among_entries_of_equal_size(name, expected):
    assert replay(POLICIES[name], [40, 40, 40, 6, 20, 60]) == expected


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("fifo", (1039, 963632845)),
        ("lru", (1139, 3120054579)),
        ("lfu", (986, 1160795119)),
        ("2q", (1073, 3984051457)),
        ("arc", (1105, 2043747577)),
        ("lirs", (1211, 1658810477)),
        ("sieve", (987, 2368625175)),
        ("s3-fifo", (979, 2177988621)),
        ("w-tinylfu", (887, 3106017782)),
    ],
)
def test_victims_among_entries_of_mixed_sizes(name, expected):
    assert replay(POLICIES[name], [400, 400, 30, 9, 200, 300], size_of=mixed_size, key_of=b"%d".__mod__) == expected


def mixed_size(number):
    return 1 + number % 9


def mixed_hints(number):
    """Return one of four costs, and a sketch close to one of seven. Some entries lack one or both."""
    sketch = random.Random(number % 7).getrandbits(64) ^ (number * 2654435761 & 0xFF) << number % 50
    return EvictionHints(cost_ms=[None, 2.0, 20.0, 200.0][number % 4], sketch=sketch if number % 5 else None)


@pytest.mark.slow
def test_victims_of_adaptive_lru_k_with_costs_and_sketches():
    assert replay(POLICIES["adaptive-lru-k"], [200, 200, 100], size_of=mixed_size, hints_of=mixed_hints) == (
        566,
        1936291145,
    )


def test_victims_when_the_queues_for_new_entries_hold_more_than_a_few(monkeypatch):
    monkeypatch.setattr(w_tinylfu, "WINDOW_SHARE", 0.25)
    capacities = [160, 160, 12, 200, 40]
    assert replay(w_tinylfu.WTinyLFU, capacities, size_of=mixed_size) == (578, 990006391)
    assert replay(lambda capacity: LIRS(capacity, hir_share=0.3), capacities, size_of=mixed_size) == (649, 619855512)

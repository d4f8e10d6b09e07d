"""The frequency sketch counts, ages and follows the size of the store."""

from edgecache.node.eviction.frequency_sketch import COUNT_MAX, FrequencySketch, key_digest, key_digests


def test_counts_saturate_and_are_halved_after_ten_accesses_per_entry():
    sketch = FrequencySketch()
    sketch.reserve(16)
    counts = []
    for _ in range(240):
        sketch.add(3)
        counts.append(sketch.counts[3])
    assert counts[:16] == [*range(1, COUNT_MAX + 1), COUNT_MAX]
    assert [at + 1 for at in range(20, 240) if counts[at] == COUNT_MAX // 2] == [160, 240]


def test_resizing_never_lowers_an_estimate():
    sketch = FrequencySketch()
    sketch.add(5)
    sketch.reserve(64)
    sketch.add(517)
    assert (len(sketch.counts), sketch.counts[5], sketch.counts[517]) == (1024, 1, 2)
    sketch.shrink(8)
    assert (len(sketch.counts), sketch.mask, sketch.counts[5]) == (256, 255, 2)
    sketch.shrink(0)
    assert len(sketch.counts) == 128


def test_digests_of_many_keys_equal_those_of_each():
    keys = [b"a", 7, "a", (1, 2)]
    assert key_digests(keys).tolist() == [key_digest(key) for key in keys]
    assert len(set(map(key_digest, keys))) == 4

"""Tests for counting distinct entries on a node and across replicas."""

import numpy as np
import pytest
from edgecache.node.monitoring.census import SAMPLE, SAMPLES_MIN, Census, count_distinct
from edgecache.node.tiers.tier import group_by_encoder
from edgecache.protocol.monitoring import SAMPLE_BYTES, SAMPLES_MAX, Contents, decode_encoder_report
from edgecache.protocol.probes import PROBE_DIGESTS

ENCODER = bytes(range(32))


def count(keys, sizes):
    census = Census(bytes.hex)
    for at in range(0, len(keys), 700):
        for batch in group_by_encoder(keys[at : at + 700], sizes[at : at + 700]):
            census.add(batch, in_memory=True)
    return census.result()


def holding(numbers):
    """Count entries whose digests are as regular as invented ones can be. Odd ones are larger."""
    keys = [number.to_bytes(32, "big") + ENCODER for number in numbers]
    return count(keys, [100 + 900 * (number % 2) for number in numbers])[ENCODER.hex()]


def test_replicas_of_small_stores_are_counted_exactly():
    nodes = [holding(range(SAMPLES_MAX)), holding(range(100, 600)), holding([0, 1]), Contents()]
    assert count_distinct(nodes) == (600, 600 * 550, False, 98 + 88)


def test_a_large_store_alone_is_counted_exactly():
    assert count_distinct([holding(range(5000)), Contents()]) == (5000, 5000 * 550, False, 5000)


def test_estimate_is_right_when_all_entries_have_two_replicas():
    nodes = [holding([number for number in range(6000) if number % 3 != node]) for node in range(3)]
    assert count_distinct(nodes) == (6000, 6000 * 550, True, 0)


@pytest.mark.parametrize("second", [range(4000, 10_000), range(8000, 10_000), range(7900, 8100)])
def test_estimate_is_close_when_replication_is_uneven(second):
    expected = len({*range(8000), *second})
    estimate = count_distinct([holding(range(8000)), holding(second)])
    assert estimate.single_copies == pytest.approx(len(set(range(8000)) ^ set(second)), rel=0.06)
    assert estimate[:3] == (pytest.approx(expected, rel=0.04), pytest.approx(expected * 550, rel=0.04), True)


def test_hashes_never_change_because_releases_compare_them():
    assert np.frombuffer(holding([1]).sample, SAMPLE).tolist() == [(0x2ABB8FA0EA8F25DA, 1000)]


def test_test_patterns_of_streams_are_not_counted():
    assert count([digest + ENCODER for digest in PROBE_DIGESTS], [9] * len(PROBE_DIGESTS)) == {}


def test_many_encoders_share_the_samples():
    keys = [image.to_bytes(32, "big") + bytes([encoder]) * 32 for encoder in range(100) for image in range(70)]
    found = {(each.entries, len(each.sample)) for each in count(keys, [1] * len(keys)).values()}
    assert found == {(70, SAMPLES_MIN * SAMPLE_BYTES)}


@pytest.mark.parametrize("sample", [b"", b"12345", bytes(24)])
def test_malformed_sample_of_a_member_does_no_harm(sample):
    assert 9 <= count_distinct([holding(range(9)), Contents(5, 0, 0, 0, sample)]).entries <= 14


@pytest.mark.parametrize("blob", [b"", b"\xc1", b"\x92\x91\x01\x00", b"\x92\x91\x94\xa1\xff"])
def test_malformed_report_is_ignored(blob):
    assert decode_encoder_report(memoryview(blob)) is None

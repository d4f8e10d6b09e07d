"""Tests for quarantining images that crash the worker."""

from __future__ import annotations

from edgecache.encoder.worker import quarantine
from edgecache.encoder.worker.quarantine import REJECTION_FIRST_S, REJECTION_MAX_S, Quarantine

A, B, C, D = (bytes([digit]) * 32 for digit in range(4))


def sized(*digests: bytes) -> dict[bytes, int]:
    return dict.fromkeys(digests, 7)


def test_crashed_batch_is_isolated_until_encoded() -> None:
    known = Quarantine()
    known.record_crash(0, sized(A, B, C))
    assert [known.get_retry_after_s(0, digest) for digest in (A, B, C)] == [0, 0, 0]
    assert A in known
    assert D not in known
    assert known.has_size(7)
    assert not known.has_size(8)
    known.record_success([A])
    known.record_success([B])
    known.record_crash(1, sized(C))
    assert known.get_retry_after_s(1, C) == REJECTION_FIRST_S
    assert A not in known
    assert B not in known


def test_rejection_needs_two_crashes_and_expires() -> None:
    known, now = Quarantine(), 0.0
    known.record_crash(now, sized(A))
    assert known.get_retry_after_s(now, A) == 0
    refusals = []
    for _ in range(12):
        known.record_crash(now, sized(A))  # its one more trial
        refusals.append(known.get_retry_after_s(now, A))
        now += refusals[-1]
        assert known.get_retry_after_s(now, A) == 0
        assert A in known
    assert refusals[:3] == [REJECTION_FIRST_S, 2 * REJECTION_FIRST_S, 4 * REJECTION_FIRST_S]
    assert refusals[-1] == REJECTION_MAX_S
    known.record_success([A])
    assert len(known) == 0


def test_lone_image_timeout_is_rejected_immediately() -> None:
    known = Quarantine()
    known.record_crash(0, sized(A, B), is_conclusive=True)
    assert known.get_retry_after_s(0, A) == 0
    known.record_crash(0, sized(C), is_conclusive=True)
    assert known.get_retry_after_s(0, C) == REJECTION_FIRST_S


def test_consecutive_rejections_blame_encoder() -> None:
    known = Quarantine()
    for digest in (A, A, B, B, C):
        known.record_crash(0, sized(digest))
    assert known.get_retry_after_s(0, A) > 0
    assert not known.is_encoder_at_fault
    known.record_crash(0, sized(C))
    assert known.is_encoder_at_fault
    assert [known.get_retry_after_s(0, digest) for digest in (A, B, C)] == [0, 0, 0]
    known.record_crash(0, sized(D))
    assert D not in known
    known.record_success([])
    assert not known.is_encoder_at_fault


def test_rejections_persist_while_other_images_succeed() -> None:
    known = Quarantine()
    for digest in (A, B, C):
        known.record_crash(0, sized(digest))
        known.record_crash(0, sized(digest))
        known.record_success([])
    assert all(known.get_retry_after_s(0, digest) for digest in (A, B, C))


def test_suspect_table_is_bounded() -> None:
    known = Quarantine()
    digests = [number.to_bytes(32, "big") for number in range(quarantine.SUSPECTS_MAX + 5)]
    for digest in digests:
        known.record_crash(0, sized(digest))
    assert len(known) == quarantine.SUSPECTS_MAX
    assert digests[4] not in known
    assert digests[5] in known

"""Tests for quarantining images that crash the worker."""

from __future__ import annotations

from edgecache.encoder.worker import quarantine
from edgecache.encoder.worker.quarantine import REJECTION_FIRST_S, REJECTION_MAX_S, Quarantine

A, B, C, D = (bytes([digit]) * 32 for digit in range(4))


def sized(*digests: bytes) -> dict[bytes, int]:
    return dict.fromkeys(digests, 7)


def test_crashed_batch_is_isolated_until_encoded() -> None:
    suspects = Quarantine()
    suspects.record_crash(0, sized(A, B, C))
    assert [suspects.get_retry_after_s(0, digest) for digest in (A, B, C)] == [0, 0, 0]
    assert A in suspects
    assert D not in suspects
    assert suspects.has_size(7)
    assert not suspects.has_size(8)
    suspects.record_success([A])
    suspects.record_success([B])
    suspects.record_crash(1, sized(C))
    assert suspects.get_retry_after_s(1, C) == REJECTION_FIRST_S
    assert A not in suspects
    assert B not in suspects


def test_rejection_needs_two_crashes_and_expires() -> None:
    suspects, now = Quarantine(), 0.0
    suspects.record_crash(now, sized(A))
    assert suspects.get_retry_after_s(now, A) == 0
    delays = []
    for _ in range(12):
        suspects.record_crash(now, sized(A))  # The retry crashes too.
        delays.append(suspects.get_retry_after_s(now, A))
        now += delays[-1]
        assert suspects.get_retry_after_s(now, A) == 0
        assert A in suspects
    assert delays[:3] == [REJECTION_FIRST_S, 2 * REJECTION_FIRST_S, 4 * REJECTION_FIRST_S]
    assert delays[-1] == REJECTION_MAX_S
    suspects.record_success([A])
    assert len(suspects) == 0


def test_lone_image_timeout_is_rejected_immediately() -> None:
    suspects = Quarantine()
    suspects.record_crash(0, sized(A, B), is_conclusive=True)
    assert suspects.get_retry_after_s(0, A) == 0
    suspects.record_crash(0, sized(C), is_conclusive=True)
    assert suspects.get_retry_after_s(0, C) == REJECTION_FIRST_S


def test_consecutive_rejections_blame_encoder() -> None:
    suspects = Quarantine()
    for digest in (A, A, B, B, C):
        suspects.record_crash(0, sized(digest))
    assert suspects.get_retry_after_s(0, A) > 0
    assert not suspects.is_encoder_at_fault
    suspects.record_crash(0, sized(C))
    assert suspects.is_encoder_at_fault
    assert [suspects.get_retry_after_s(0, digest) for digest in (A, B, C)] == [0, 0, 0]
    suspects.record_crash(0, sized(D))
    assert D not in suspects
    suspects.record_success([])
    assert not suspects.is_encoder_at_fault


def test_rejections_persist_while_other_images_succeed() -> None:
    suspects = Quarantine()
    for digest in (A, B, C):
        suspects.record_crash(0, sized(digest))
        suspects.record_crash(0, sized(digest))
        suspects.record_success([])
    assert all(suspects.get_retry_after_s(0, digest) for digest in (A, B, C))


def test_suspect_table_is_bounded() -> None:
    suspects = Quarantine()
    digests = [number.to_bytes(32, "big") for number in range(quarantine.SUSPECTS_MAX + 5)]
    for digest in digests:
        suspects.record_crash(0, sized(digest))
    assert len(suspects) == quarantine.SUSPECTS_MAX
    assert digests[4] not in suspects
    assert digests[5] in suspects

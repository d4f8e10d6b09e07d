"""Tests for quarantining images that crash the worker."""

from __future__ import annotations

from edgecache.encoder.worker import suspects
from edgecache.encoder.worker.suspects import REFUSED_FIRST_S, REFUSED_MAX_S, Suspects

A, B, C, D = (bytes([digit]) * 32 for digit in range(4))


def sized(*digests: bytes) -> dict[bytes, int]:
    return dict.fromkeys(digests, 7)


def test_crashed_batch_is_isolated_until_encoded() -> None:
    known = Suspects()
    known.died(0, sized(A, B, C))
    assert [known.refused_s(0, digest) for digest in (A, B, C)] == [0, 0, 0]
    assert A in known
    assert D not in known
    assert known.has_size(7)
    assert not known.has_size(8)
    known.lived([A])
    known.lived([B])
    known.died(1, sized(C))
    assert known.refused_s(1, C) == REFUSED_FIRST_S
    assert A not in known
    assert B not in known


def test_rejection_needs_two_crashes_and_expires() -> None:
    known, now = Suspects(), 0.0
    known.died(now, sized(A))
    assert known.refused_s(now, A) == 0
    refusals = []
    for _ in range(12):
        known.died(now, sized(A))  # its one more trial
        refusals.append(known.refused_s(now, A))
        now += refusals[-1]
        assert known.refused_s(now, A) == 0
        assert A in known
    assert refusals[:3] == [REFUSED_FIRST_S, 2 * REFUSED_FIRST_S, 4 * REFUSED_FIRST_S]
    assert refusals[-1] == REFUSED_MAX_S
    known.lived([A])
    assert len(known) == 0


def test_lone_image_timeout_is_rejected_immediately() -> None:
    known = Suspects()
    known.died(0, sized(A, B), is_proof=True)
    assert known.refused_s(0, A) == 0
    known.died(0, sized(C), is_proof=True)
    assert known.refused_s(0, C) == REFUSED_FIRST_S


def test_consecutive_rejections_blame_encoder() -> None:
    known = Suspects()
    for digest in (A, A, B, B, C):
        known.died(0, sized(digest))
    assert known.refused_s(0, A) > 0
    assert not known.is_encoder_at_fault
    known.died(0, sized(C))
    assert known.is_encoder_at_fault
    assert [known.refused_s(0, digest) for digest in (A, B, C)] == [0, 0, 0]
    known.died(0, sized(D))
    assert D not in known
    known.lived([])
    assert not known.is_encoder_at_fault


def test_rejections_persist_while_other_images_succeed() -> None:
    known = Suspects()
    for digest in (A, B, C):
        known.died(0, sized(digest))
        known.died(0, sized(digest))
        known.lived([])
    assert all(known.refused_s(0, digest) for digest in (A, B, C))


def test_suspect_table_is_bounded() -> None:
    known = Suspects()
    digests = [number.to_bytes(32) for number in range(suspects.REMEMBERED_MAX + 5)]
    for digest in digests:
        known.died(0, sized(digest))
    assert len(known) == suspects.REMEMBERED_MAX
    assert digests[4] not in known
    assert digests[5] in known

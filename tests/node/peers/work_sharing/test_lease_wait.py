"""Whether a request waits for another node's encode."""

from __future__ import annotations

from edgecache.node.peers.work_sharing.lease_wait import is_duplicate_faster


def test_holder_is_awaited_unless_local_encoder_is_twice_as_fast() -> None:
    assert not is_duplicate_faster(0.19, 0.1)
    assert is_duplicate_faster(0.21, 0.1)


def test_local_encode_that_is_nearly_finished_continues() -> None:
    assert not is_duplicate_faster(0.1, 0.1, encoded_s=0.02)
    assert is_duplicate_faster(0.1, 0.1, encoded_s=0.07)


def test_encoder_of_unknown_speed_waits() -> None:
    assert not is_duplicate_faster(30.0, None)

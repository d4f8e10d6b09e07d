"""How long a request waits for another node's encode."""

from __future__ import annotations

import pytest
from edgecache.node.peers.cost_model import ENCODE_DEFAULT_S
from edgecache.node.peers.work_sharing.lease_wait import lease_wait_s


def test_holder_is_awaited_unless_local_encoder_is_over_twice_as_fast() -> None:
    assert lease_wait_s(0.19, 0.1, elapsed_s=0.0) == pytest.approx(0.3)
    assert lease_wait_s(0.21, 0.1, elapsed_s=0.0) == 0.0


def test_total_wait_is_bounded() -> None:
    assert lease_wait_s(0.1, 0.1, elapsed_s=0.15) == pytest.approx(0.15)
    assert lease_wait_s(0.1, 0.1, elapsed_s=0.25) == 0.0


def test_local_encode_that_is_nearly_finished_continues() -> None:
    assert lease_wait_s(0.1, 0.1, elapsed_s=0.03, encoded_s=0.02) > 0
    assert lease_wait_s(0.1, 0.1, elapsed_s=0.08, encoded_s=0.07) == 0.0


def test_wait_is_longer_before_first_encode() -> None:
    assert lease_wait_s(1.0, None, elapsed_s=0.5) == pytest.approx(ENCODE_DEFAULT_S - 0.5)
    assert lease_wait_s(2.0, None, elapsed_s=0.5) == 0.0

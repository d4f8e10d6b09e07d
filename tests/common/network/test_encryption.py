"""Tests for datagram encryption."""

from __future__ import annotations

import pytest
from edgecache.common.network.encryption import ENCRYPTION_OVERHEAD_BYTES, SENDERS_MAX, DatagramCipher, Keyring

KEY, OTHER_KEY = b"k" * 32, b"o" * 32


def test_peers_with_same_key_decrypt_each_other() -> None:
    one, other = DatagramCipher(KEY), DatagramCipher(KEY)
    sealed = one.encrypt(b"x is dead")
    assert len(sealed) == len(b"x is dead") + ENCRYPTION_OVERHEAD_BYTES
    assert other.decrypt(sealed) == b"x is dead"
    assert other.decrypt(sealed) == b"x is dead"  # Replays are accepted.


def test_equal_plaintexts_give_different_ciphertexts() -> None:
    one = DatagramCipher(KEY)
    assert one.encrypt(b"x") != one.encrypt(b"x")
    assert DatagramCipher(KEY).encrypt(b"x")[:16] != DatagramCipher(KEY).encrypt(b"x")[:16]


@pytest.mark.parametrize(
    "sealed",
    [b"", b"x is dead", bytes(ENCRYPTION_OVERHEAD_BYTES - 1), bytes(1400), DatagramCipher(OTHER_KEY).encrypt(b"x")],
    ids=["empty", "bare", "short", "zeros", "of another key"],
)
def test_datagram_with_wrong_key_is_rejected(sealed: bytes) -> None:
    assert DatagramCipher(KEY).decrypt(sealed) is None


def test_datagram_with_flipped_bit_is_rejected() -> None:
    sealed, other = DatagramCipher(KEY).encrypt(b"x is dead"), DatagramCipher(KEY)
    for bit in range(8 * len(sealed)):
        damaged = bytearray(sealed)
        damaged[bit // 8] ^= 1 << bit % 8
        assert other.decrypt(bytes(damaged)) is None


def test_unauthenticated_senders_do_not_evict_cached_ciphers() -> None:
    other = DatagramCipher(KEY)
    first = DatagramCipher(KEY)
    assert other.decrypt(first.encrypt(b"x")) == b"x"
    for number in range(SENDERS_MAX + 10):
        other.decrypt(number.to_bytes(16, "little") + bytes(40))
    assert len(other._receive_ciphers) == 1
    for _ in range(SENDERS_MAX):
        other.decrypt(DatagramCipher(KEY).encrypt(b"x"))
    assert len(other._receive_ciphers) == SENDERS_MAX
    assert other.decrypt(first.encrypt(b"y")) == b"y"


def test_keyring_uses_each_peers_key_during_rotation() -> None:
    changing, old, new = Keyring([OTHER_KEY, KEY]), Keyring([KEY]), Keyring([OTHER_KEY])
    at_old, at_new, here = ("old", 1), ("new", 1), ("here", 1)
    for peer, address in ((old, at_old), (new, at_new)):
        both = changing.encrypt(b"are you there", address)
        assert sorted(peer.decrypt(sealed, here) or b"" for sealed in both) == [b"", b"are you there"]
        assert [changing.decrypt(sealed, address) for sealed in peer.encrypt(b"yes", here)] == [b"yes"]
        (one,) = changing.encrypt(b"good", address)
        assert peer.decrypt(one, here) == b"good"

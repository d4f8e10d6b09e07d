"""Tests for datagram encryption."""

from __future__ import annotations

import pytest
from edgecache.common.network.encryption import ENCRYPTION_OVERHEAD_BYTES, SENDERS_MAX, DatagramCipher, Keyring

KEY, OTHER_KEY = b"k" * 32, b"o" * 32


def test_peers_with_same_key_decrypt_each_other() -> None:
    cipher, other = DatagramCipher(KEY), DatagramCipher(KEY)
    encrypted = cipher.encrypt(b"x is dead")
    assert len(encrypted) == len(b"x is dead") + ENCRYPTION_OVERHEAD_BYTES
    assert other.decrypt(encrypted) == b"x is dead"
    assert other.decrypt(encrypted) == b"x is dead"  # Replays are accepted.


def test_equal_plaintexts_give_different_ciphertexts() -> None:
    cipher = DatagramCipher(KEY)
    assert cipher.encrypt(b"x") != cipher.encrypt(b"x")
    assert DatagramCipher(KEY).encrypt(b"x")[:16] != DatagramCipher(KEY).encrypt(b"x")[:16]


@pytest.mark.parametrize(
    "encrypted",
    [b"", b"x is dead", bytes(ENCRYPTION_OVERHEAD_BYTES - 1), bytes(1400), DatagramCipher(OTHER_KEY).encrypt(b"x")],
    ids=["empty", "bare", "short", "zeros", "of another key"],
)
def test_datagram_with_wrong_key_is_rejected(encrypted: bytes) -> None:
    assert DatagramCipher(KEY).decrypt(encrypted) is None


def test_datagram_with_flipped_bit_is_rejected() -> None:
    encrypted, other = DatagramCipher(KEY).encrypt(b"x is dead"), DatagramCipher(KEY)
    for bit in range(8 * len(encrypted)):
        damaged = bytearray(encrypted)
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
    rotating, old, new = Keyring([OTHER_KEY, KEY]), Keyring([KEY]), Keyring([OTHER_KEY])
    old_address, new_address, local = ("old", 1), ("new", 1), ("here", 1)
    for peer, address in ((old, old_address), (new, new_address)):
        both = rotating.encrypt(b"are you there", address)
        assert sorted(peer.decrypt(encrypted, local) or b"" for encrypted in both) == [b"", b"are you there"]
        assert [rotating.decrypt(encrypted, address) for encrypted in peer.encrypt(b"yes", local)] == [b"yes"]
        (datagram,) = rotating.encrypt(b"good", address)
        assert peer.decrypt(datagram, local) == b"good"

"""Authenticated encryption of datagrams with ChaCha20-Poly1305 (RFC 8439).

Each process derives its own key from the cluster key and a random salt that it includes in every datagram. No two
processes share a key, so a counter is a safe nonce.

    offset 0    salt (16 bytes)
    offset 16   counter (u64, little-endian)
    offset 24   ciphertext, followed by a 16-byte tag

There is no replay protection, and every datagram message tolerates replays: an ack counts only once, and the newer of
two membership updates wins regardless of arrival order.
"""

from __future__ import annotations

import secrets
import struct
from collections.abc import Sequence
from typing import TYPE_CHECKING

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ..bounded_dict import BoundedDict

if TYPE_CHECKING:
    from .base import Address, DatagramSocket

SALT_BYTES = 16
ENCRYPTION_OVERHEAD_BYTES = SALT_BYTES + 8 + 16  # Salt, counter and tag.
SENDERS_MAX = 512  # Derived keys are cached because one derivation costs as much as decrypting five datagrams.
_HEADER = struct.Struct(f"<{SALT_BYTES}sQ")


class DatagramCipher:
    """Encrypts and decrypts one process's datagrams under a single cluster key."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._salt = secrets.token_bytes(SALT_BYTES)
        self._counter = 0
        self._send_cipher = self._derive_cipher(self._salt)
        self._receive_ciphers: BoundedDict[bytes, ChaCha20Poly1305] = BoundedDict(SENDERS_MAX)

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt `data` and return it with the header and authentication tag."""
        self._counter += 1
        head = _HEADER.pack(self._salt, self._counter)
        return head + self._send_cipher.encrypt(_nonce(self._counter), data, head)

    def decrypt(self, datagram: bytes) -> bytes | None:
        """Return the plaintext, or None if the datagram is corrupt or was not encrypted with this cluster key."""
        if len(datagram) < ENCRYPTION_OVERHEAD_BYTES:
            return None
        head = datagram[: _HEADER.size]
        salt, counter = _HEADER.unpack(head)
        cipher = self._receive_ciphers.get(salt)
        is_new = cipher is None
        if cipher is None:
            cipher = self._derive_cipher(salt)
        try:
            data = cipher.decrypt(_nonce(counter), datagram[_HEADER.size :], head)
        except InvalidTag:
            return None
        if is_new:
            self._receive_ciphers[salt] = cipher
        else:
            self._receive_ciphers.move_to_end(salt)
        return data

    def _derive_cipher(self, salt: bytes) -> ChaCha20Poly1305:
        """Derive the cipher of the sender that uses `salt`."""
        return ChaCha20Poly1305(HKDF(SHA256(), length=32, salt=salt, info=b"sender").derive(self._key))


class Keyring:
    """Encrypts and decrypts datagrams with all accepted cluster keys. There are two during a key rotation."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._ciphers = [DatagramCipher(key) for key in keys]
        self._peer_ciphers: BoundedDict[Address, DatagramCipher] = BoundedDict(
            SENDERS_MAX
        )  # The key that each peer last used.

    def encrypt(self, data: bytes, address: Address) -> list[bytes]:
        """Encrypt `data` with the key that the peer at `address` uses.

        If that is unknown, return one datagram per key.
        """
        known = self._peer_ciphers.get(address)
        return [cipher.encrypt(data) for cipher in ([known] if known is not None else self._ciphers)]

    def decrypt(self, datagram: bytes, address: Address) -> bytes | None:
        """Return the plaintext and record which key `address` uses, or return None if no key decrypts the datagram."""
        for cipher in self._ciphers:
            if (data := cipher.decrypt(datagram)) is not None:
                if len(self._ciphers) > 1:
                    self._peer_ciphers[address] = cipher
                return data
        return None


class EncryptedDatagramSocket:
    """A `DatagramSocket` wrapper that encrypts outgoing datagrams."""

    def __init__(self, datagrams: DatagramSocket, keyring: Keyring) -> None:
        self._datagrams = datagrams
        self._keyring = keyring

    def send(self, data: bytes, address: Address) -> None:
        """Encrypt `data` and send it to `address`."""
        for ciphertext in self._keyring.encrypt(data, address):
            self._datagrams.send(ciphertext, address)

    def close(self) -> None:
        self._datagrams.close()


def _nonce(counter: int) -> bytes:
    return counter.to_bytes(12, "little")

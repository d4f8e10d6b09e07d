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
from collections import OrderedDict
from collections.abc import Sequence
from typing import TYPE_CHECKING

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

if TYPE_CHECKING:
    from .base import Address, Datagrams

SALT_BYTES = 16
SEALED_BYTES = SALT_BYTES + 8 + 16  # Salt, counter and tag.
SENDERS_MAX = 512  # Derived keys are cached because one derivation costs as much as decrypting five datagrams.
_HEAD = struct.Struct(f"<{SALT_BYTES}sQ")


class Sealing:
    """Encrypts and decrypts one process's datagrams under a single cluster key."""

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._salt = secrets.token_bytes(SALT_BYTES)
        self._counter = 0
        self._own = self._derived(self._salt)
        self._others: OrderedDict[bytes, ChaCha20Poly1305] = OrderedDict()

    def seal(self, data: bytes) -> bytes:
        """Encrypt `data` and return it with the header and authentication tag."""
        self._counter += 1
        head = _HEAD.pack(self._salt, self._counter)
        return head + self._own.encrypt(_nonce(self._counter), data, head)

    def open(self, sealed: bytes) -> bytes | None:
        """Return the plaintext, or None if the datagram is corrupt or was not encrypted with this cluster key."""
        if len(sealed) < SEALED_BYTES:
            return None
        head = sealed[: _HEAD.size]
        salt, counter = _HEAD.unpack(head)
        cipher = self._others.get(salt)
        is_new = cipher is None
        if cipher is None:
            cipher = self._derived(salt)
        try:
            data = cipher.decrypt(_nonce(counter), sealed[_HEAD.size :], head)
        except InvalidTag:
            return None
        if is_new:
            self._others[salt] = cipher
            if len(self._others) > SENDERS_MAX:
                self._others.popitem(last=False)
        else:
            self._others.move_to_end(salt)
        return data

    def _derived(self, salt: bytes) -> ChaCha20Poly1305:
        """Derive the cipher of the sender that uses `salt`."""
        return ChaCha20Poly1305(HKDF(SHA256(), length=32, salt=salt, info=b"sender").derive(self._key))


class Seals:
    """Encrypts and decrypts datagrams with all accepted cluster keys. There are two during a key rotation."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._sealings = [Sealing(key) for key in keys]
        self._heard: OrderedDict[Address, Sealing] = OrderedDict()  # The key that each peer last used.

    def seal(self, data: bytes, address: Address) -> list[bytes]:
        """Encrypt `data` with the key that the peer at `address` uses.

        If that is unknown, return one datagram per key.
        """
        known = self._heard.get(address)
        return [cipher.seal(data) for cipher in ([known] if known is not None else self._sealings)]

    def open(self, sealed: bytes, address: Address) -> bytes | None:
        """Return the plaintext and record which key `address` uses, or return None if no key decrypts the datagram."""
        for cipher in self._sealings:
            if (data := cipher.open(sealed)) is not None:
                if len(self._sealings) > 1:
                    self._heard[address] = cipher
                    if len(self._heard) > SENDERS_MAX:
                        self._heard.popitem(last=False)
                return data
        return None


class SealedDatagrams:
    """A `DatagramSocket` wrapper that encrypts outgoing datagrams."""

    def __init__(self, datagrams: Datagrams, seals: Seals) -> None:
        self._datagrams = datagrams
        self._seals = seals

    def send(self, data: bytes, address: Address) -> None:
        """Encrypt `data` and send it to `address`."""
        for ciphertext in self._seals.seal(data, address):
            self._datagrams.send(ciphertext, address)

    def close(self) -> None:
        self._datagrams.close()


def _nonce(counter: int) -> bytes:
    return counter.to_bytes(12, "little")

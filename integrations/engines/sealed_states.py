"""Names and encrypts a language model's state after a photograph, for a kiosk's disk and for the cluster alike.

A state is as revealing as the image's tokens, but `edgecache rm` cannot know its name. That name and its encryption key
therefore derive from those tokens, so that it can be neither found nor read once they are erased. Encryption also turns
any other state, and one that is torn or damaged, into a miss.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Final, NamedTuple, TypeAlias

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from numpy.typing import NDArray

from ..plain_functions import sealing

_NONCE_BYTES: Final = 12
_TAG_BYTES: Final = 16
OVERHEAD_BYTES: Final = _NONCE_BYTES + _TAG_BYTES
# A chunk stays in the CPU's cache. Whole copies of a state in fresh pages would cost more than their decryption.
_CHUNK_BYTES: Final = 256 * 1024

State: TypeAlias = NDArray[np.uint8]


class StateKey(NamedTuple):
    name: bytes
    secret: bytes


def derive_key(context: bytes, image: bytes) -> StateKey:
    """Return the key for a digest of an `image`'s tokens, and one of everything else that the state depends on."""
    return StateKey(*sealing.derive(context, [image]))


def seal(key: StateKey, state: State) -> Iterator[bytes]:
    """Yield the parts of the encrypted `state`."""
    nonce = os.urandom(_NONCE_BYTES)
    encryptor = Cipher(algorithms.AES(key.secret), modes.GCM(nonce)).encryptor()
    yield nonce
    for start in range(0, len(state), _CHUNK_BYTES):
        yield encryptor.update(state[start : start + _CHUNK_BYTES].data)
    encryptor.finalize()
    yield encryptor.tag


def unseal(key: StateKey, sealed: NDArray[np.uint8]) -> State | None:
    """Decrypt `sealed` in place and return a view of the state, or None if it is damaged or has another key."""
    if len(sealed) <= OVERHEAD_BYTES:
        return None
    mode = modes.GCM(sealed[:_NONCE_BYTES].tobytes(), sealed[-_TAG_BYTES:].tobytes())
    decryptor = Cipher(algorithms.AES(key.secret), mode).decryptor()
    state = sealed[_NONCE_BYTES:-_TAG_BYTES]
    for start in range(0, len(state), _CHUNK_BYTES):
        chunk = state[start : start + _CHUNK_BYTES].data
        chunk[:] = decryptor.update(chunk)
    try:
        decryptor.finalize()
    except InvalidTag:
        return None
    return state

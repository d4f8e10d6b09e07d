"""The seal with which a verified float32 export claims the identity of its original model.

Tools that quantize or edit an ONNX file preserve its metadata, so a bare claim would let their output write different
features under the original's key. The seal therefore includes a digest of the rest of the file. It protects against
accidents, not forgery. Protobuf fields can be appended to a message, so the seal is an ordinary metadata entry.
"""

from __future__ import annotations

import mmap
from hashlib import sha256
from pathlib import Path

SEAL_KEY = "edgecache.lossless"
_FINGERPRINT_DIGITS = 64
_SEAL_DIGITS = 2 * _FINGERPRINT_DIGITS
# ModelProto.metadata_props (field 14) of 151 bytes, holding a key of 18 bytes and a value of 128.
_HEADER = b"\x72\x97\x01\x0a\x12" + SEAL_KEY.encode() + b"\x12\x80\x01"


def add_seal(model: bytes, fingerprint: bytes) -> bytes:
    """Return the serialized `model` with a claim to the original encoder's `fingerprint`."""
    claimed = model + _HEADER + fingerprint.hex().encode()
    return claimed + sha256(claimed).hexdigest().encode()


def read_seal(path: Path, file_digest: bytes) -> bytes | None:
    """Return the fingerprint that a file claims, or None if it has changed since it was sealed or loaded.

    `file_digest` is the SHA-256 digest of the file as it was loaded. Raises `OSError` if it cannot be read.
    """
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        fingerprint, recorded = data[-_SEAL_DIGITS:-_FINGERPRINT_DIGITS], data[-_FINGERPRINT_DIGITS:]
        digest = sha256(memoryview(data)[:-_FINGERPRINT_DIGITS])
    is_intact = digest.hexdigest().encode() == recorded
    digest.update(recorded)
    return bytes.fromhex(fingerprint.decode()) if is_intact and digest.digest() == file_digest else None

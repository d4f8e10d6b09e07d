"""Encoder descriptions and fingerprints."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256

from ..protocol.keys import EncoderIdentity
from .images.preprocessing import Preprocessing


@dataclass(frozen=True, slots=True)
class Description:
    """An encoder's identity and the shape (tokens, dim) of the features it produces."""

    identity: EncoderIdentity
    shape: tuple[int, int]


def compute_fingerprint(
    files: Iterable[tuple[str, bytes]], preprocessing: Preprocessing, shape: tuple[int, int]
) -> bytes:
    """Return a SHA-256 digest of everything that determines an encoder's features.

    `files` contains the name and SHA-256 digest of each model file, and `shape` is the output shape.
    """
    digest = sha256(b"edgecache encoder\0")
    for name, file_digest in files:
        digest.update(b"%s\0%s" % (name.encode(), file_digest))
    digest.update(b"\0%s\0%d %d" % (preprocessing.describe().encode(), *shape))
    return digest.digest()

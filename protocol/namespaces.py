"""Namespaces, which hide features from clients that do not know a shared secret.

Any authorized client that knows an image's digest can learn from a response, or from its latency, whether the cluster
has seen that image. A namespace salts the digest with its secret. Peers, disks and cloud storage see only the salted
digest, which cannot be computed without the secret.
"""

from __future__ import annotations

import hmac
import re
from dataclasses import dataclass, field

from .errors import InvalidValue

SECRET_CHARS_MIN, SECRET_CHARS_MAX = 16, 128

SECRET_PATTERN = rf"[!-~]{{{SECRET_CHARS_MIN},{SECRET_CHARS_MAX}}}"
_SECRET = re.compile(SECRET_PATTERN, re.ASCII)


@dataclass(frozen=True, slots=True)
class Namespace:
    """A namespace, identified by a visible ASCII secret that is too long to guess."""

    secret: str = field(repr=False)

    def __post_init__(self) -> None:
        if not isinstance(self.secret, str):
            raise InvalidValue(f"namespace of type {type(self.secret).__name__}: expected a string")
        if not _SECRET.fullmatch(self.secret):  # Never echo it: it may be a real secret with a stray newline.
            raise InvalidValue(
                f"namespace of {len(self.secret)} characters: "
                f"expected {SECRET_CHARS_MIN} to {SECRET_CHARS_MAX} visible ASCII characters"
            )

    def salt(self, digest: bytes) -> bytes:
        """Return the HMAC-SHA-256 (RFC 2104) of `digest`, under which this namespace stores the image's features."""
        return hmac.digest(self.secret.encode(), digest, "sha256")


def storage_digest(digest: bytes, namespace: Namespace | None) -> bytes:
    """Return `digest` salted for `namespace`, or unchanged if there is no namespace."""
    return digest if namespace is None else namespace.salt(digest)

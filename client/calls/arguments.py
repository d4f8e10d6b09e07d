"""Validates and normalizes the arguments of client calls."""

from __future__ import annotations

from binascii import a2b_hex
from collections.abc import Callable, Iterable
from operator import index
from typing import Any, TypeAlias, TypeGuard, TypeVar

from ...protocol.errors import InvalidValue
from ...protocol.keys import DIGEST_BYTES, FINGERPRINT_DIGITS_MIN, UNNAMED, EncoderIdentity, is_digest, parse_digest
from ...protocol.names import is_name

BATCH_DIGESTS_MAX = 256

Digest: TypeAlias = str | bytes
"""An image's key: 64 hexadecimal digits with an optional `sha256:` prefix, 32 raw bytes, or `name:` and any name."""

Encode: TypeAlias = Callable[[Any], Any]
"""A function that takes an image as the caller passed it and returns (tokens, dim) features, in numpy or torch.

It may be a coroutine function. To store a note as well, return a dict: `{"features": ..., "grid_thw": ...}`.
"""

DigestT = TypeVar("DigestT", str, bytes)


def normalize_version(version: str | int | None) -> str | None:
    """Convert an integer version to a string.

    Raises `InvalidValue` unless `version` is a string, an integer or None.
    """
    if version is None or isinstance(version, str):
        return version
    try:
        return str(index(version))  # This also accepts numpy integers.
    except TypeError:
        raise InvalidValue(f"version {version!a:.80}: expected a string or an integer") from None


def check_fraction(name: str, value: float | None) -> None:
    """Raise `InvalidValue` unless the argument called `name` is None or a number from 0 to 1."""
    try:
        is_invalid = value is not None and not 0.0 <= value <= 1.0
    except (TypeError, ValueError):  # For example, a string or an array.
        is_invalid = True
    if is_invalid:
        raise InvalidValue(f"{name} {value!a:.80}: expected a number from 0 to 1")


def check_callable(encode: Encode | None) -> None:
    """Raise InvalidValue if `encode` is neither None nor a function."""
    if encode is not None and not callable(encode):
        raise InvalidValue(f"encode {encode!a:.80}: expected a function that takes an image and returns its features")


def digest_bytes(digest: Digest) -> bytes:
    """Convert any spelling of a digest to its 32 raw bytes. Raises `InvalidValue` if it is malformed."""
    if isinstance(digest, str):
        return parse_digest(digest)
    if not isinstance(digest, bytes) or len(digest) != DIGEST_BYTES:
        raise InvalidValue(f"digest {digest!a:.80}: expected 64 hexadecimal digits, name:NAME or {DIGEST_BYTES} bytes")
    return digest


def is_digest_or_name(image: object) -> TypeGuard[Digest]:
    """Return whether `image` is a digest or a name, as opposed to a path or the contents of a file."""
    if isinstance(image, str):
        return is_name(image) or is_digest(image)
    return isinstance(image, bytes) and len(image) == DIGEST_BYTES


def parse_digests(digests: Iterable[DigestT]) -> tuple[list[DigestT], list[bytes]]:
    """Return two parallel lists: the digests as the caller spelled them, and their raw bytes.

    Raises:
        InvalidValue: If `digests` is not a collection of valid digests.
    """
    if type(digests) is not list and (not isinstance(digests, Iterable) or isinstance(digests, str | bytes)):
        raise InvalidValue(f"digests {digests!a:.80}: expected a list of digests")
    keys: list[Any] = list(digests)
    types = {*map(type, keys)}  # The two usual spellings need no Python call per digest.
    if types == {bytes} and {*map(len, keys)} == {DIGEST_BYTES}:
        return keys, keys
    if types == {str} and {*map(len, keys)} == {2 * DIGEST_BYTES}:
        try:
            return keys, [*map(a2b_hex, keys)]
        except ValueError:  # A name, or a mistake that `digest_bytes` explains.
            pass
    return keys, [digest_bytes(key) for key in keys]


def batches(digests: list[DigestT], size: int = BATCH_DIGESTS_MAX) -> list[list[DigestT]]:
    """Split `digests` into batches of at most `size`, which by default is as many as fit in one request."""
    if 0 < len(digests) <= size:
        return [digests]
    return [digests[start : start + size] for start in range(0, len(digests), size)]


def get_encoder_arguments(encoder: EncoderIdentity) -> tuple[str | None, str | None]:
    """Return the `encoder` and `version` arguments that select `encoder`, or Nones if it is unnamed."""
    if encoder.name == UNNAMED:
        return None, None
    return encoder.name, encoder.version if encoder.is_declared else encoder.version_with(FINGERPRINT_DIGITS_MIN)

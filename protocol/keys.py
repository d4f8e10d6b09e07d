"""Cache keys, which identify an image and the encoder that processed it.

A truncated key would eventually collide and silently return another image's features. A key therefore consists of two
full SHA-256 digests: one of the image bytes, and one of everything that determines the encoder's output.
"""

from __future__ import annotations

import re
from binascii import a2b_hex
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha256
from typing import Final

from .errors import InvalidValue
from .names import digest_of_name, is_name

DIGEST_BYTES = 32
PACKED_KEY_BYTES = 2 * DIGEST_BYTES
PRINTED_DIGITS = 12  # Of a digest on a terminal.
ENCODER_NAME_CHARS_MAX = 200
ENCODER_VERSION_CHARS_MAX = 64

DIGEST_EXPECTED: Final = "64 hexadecimal digits with an optional 'sha256:' prefix"
_DIGEST = re.compile(r"(?:sha256:)?([0-9a-fA-F]{64})", re.ASCII)
# Visible ASCII. Names exclude "@", which separates the name from the version in headers.
ENCODER_NAME_PATTERN: Final = r"[!-?A-~]+"
ENCODER_VERSION_PATTERN: Final = r"[!-~]+"
_NAME = re.compile(ENCODER_NAME_PATTERN, re.ASCII)
_VERSION = re.compile(ENCODER_VERSION_PATTERN, re.ASCII)

_DECLARED: Final = sha256(b"declared by its user").digest()

UNNAMED: Final = "unnamed"
"""The encoder name for features stored without one. They never match a request for another encoder."""
VERSION_USUAL: Final = "1"
"""The default version of a user-declared encoder."""

# A version may end in a fingerprint prefix, as in `local~3fa9c2d1`. URLs and shells leave "~" unchanged.
FINGERPRINT_DIGITS_MIN = 8
VERSION_TEXT_CHARS_MAX = ENCODER_VERSION_CHARS_MAX + 1 + 2 * DIGEST_BYTES
_WITH_FINGERPRINT = re.compile(rf"(.+)~([0-9a-fA-F]{{{FINGERPRINT_DIGITS_MIN},{2 * DIGEST_BYTES}}})", re.ASCII)


def digest_of(image: bytes) -> bytes:
    """Return the 32-byte SHA-256 digest of an image file, as computed by `sha256sum photo.jpg`."""
    return sha256(image).digest()


def is_digest(text: str) -> bool:
    """Return whether `text` is 64 hexadecimal digits with an optional `sha256:` prefix."""
    return _DIGEST.fullmatch(text) is not None


def parse_digest(text: str) -> bytes:
    """Parse a hex digest (optionally prefixed with `sha256:`) or a `name:...` key into 32 bytes.

    Raises `InvalidValue` for anything else.
    """
    if isinstance(text, str) and len(digits := text.removeprefix("sha256:")) == 2 * DIGEST_BYTES:
        try:
            return a2b_hex(digits)
        except ValueError:
            pass
    if isinstance(text, str) and is_name(text):
        return digest_of_name(text)
    raise InvalidValue(f"digest {_safe_repr(text)}: expected {DIGEST_EXPECTED}, or name: and a name of your own")


def format_digest(digest: bytes) -> str:
    """Format `digest` as `sha256:` followed by 64 hexadecimal digits."""
    return f"sha256:{digest.hex()}"


@dataclass(frozen=True, slots=True)
class EncoderIdentity:
    """Identifies an encoder. Encoders that could produce different features have different identities.

    `fingerprint` is a SHA-256 over the weights, preprocessing and output shape. These are unknown for features computed
    elsewhere, so `EncoderIdentity.declared` relies on the user's name and version.
    """

    name: str
    version: str
    fingerprint: bytes
    digest: bytes = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if not _is_valid_string(self.name, _NAME, ENCODER_NAME_CHARS_MAX):
            raise InvalidValue(
                f"encoder name {_safe_repr(self.name)}: "
                f"expected 1 to {ENCODER_NAME_CHARS_MAX} visible ASCII characters, no '@'"
            )
        if not _is_valid_string(self.version, _VERSION, ENCODER_VERSION_CHARS_MAX):
            raise InvalidValue(
                f"encoder version {_safe_repr(self.version)}: "
                f"expected 1 to {ENCODER_VERSION_CHARS_MAX} visible ASCII characters"
            )
        if len(self.fingerprint) != DIGEST_BYTES:
            raise InvalidValue(f"encoder fingerprint of {len(self.fingerprint)} bytes: expected {DIGEST_BYTES}")
        # Names and versions cannot contain NUL, so this serialization is unambiguous.
        text = b"%s\0%s\0%s" % (self.name.encode(), self.version.encode(), self.fingerprint)
        object.__setattr__(self, "digest", sha256(text).digest())

    @classmethod
    def declared(cls, name: str, version: str) -> EncoderIdentity:
        """Return the identity of an external encoder that is known only by its name and version."""
        return cls(name, version, _DECLARED)

    @property
    def is_declared(self) -> bool:
        """Whether this is an external encoder that a user declared and no node runs."""
        return self.fingerprint == _DECLARED

    def __str__(self) -> str:
        return f"{self.name}@{self.version}"

    def version_with(self, digits: int) -> str:
        """Return `VERSION~PREFIX` with `digits` fingerprint digits, to distinguish encoders with the same version."""
        return f"{self.version}~{self.fingerprint.hex()[:digits]}"

    @property
    def exact_version(self) -> str:
        """The version that selects this encoder on every node. It has a fingerprint unless the encoder is declared."""
        return self.version if self.is_declared else self.version_with(FINGERPRINT_DIGITS_MIN)

    def is_spelled(self, text: str) -> bool:
        """Return whether `text` is `VERSION~PREFIX` for this encoder, with at least 8 fingerprint digits."""
        match = _WITH_FINGERPRINT.fullmatch(text)
        return match is not None and match[1] == self.version and self.fingerprint.hex().startswith(match[2].lower())


def without_fingerprint(version: str) -> str:
    """Strip the `~PREFIX` fingerprint suffix from `version`, if present."""
    match = _WITH_FINGERPRINT.fullmatch(version)
    return version if match is None else match[1]


def check_names(encoder: str | None, version: str | None) -> None:
    """Raise `InvalidValue` if the encoder name or version is invalid. The version may have a fingerprint suffix."""
    try:
        _check_names(encoder, version)
    except TypeError:  # Unhashable, so bypass the cache to get the proper error.
        _check_names.__wrapped__(encoder, version)


@lru_cache(256)  # Clients repeat the same few names.
def _check_names(encoder: str | None, version: str | None) -> None:
    version = "any" if version is None else without_fingerprint(version)
    EncoderIdentity.declared("any" if encoder is None else encoder, version)


def parse_encoder(encoder: str | None, version: str | None) -> tuple[str | None, str | None]:
    """Return the name and the version that a request selects. `encoder` is NAME or, as it is printed, NAME@VERSION.

    Raises `InvalidValue` if either is malformed, or if the two arguments have different versions.
    """
    if not isinstance(encoder, str) or "@" not in encoder:
        check_names(encoder, version)
        return encoder, version
    name, _, suffix = encoder.partition("@")
    if not name or not suffix:
        raise InvalidValue(f"encoder {_safe_repr(encoder)}: expected NAME or NAME@VERSION")
    check_names(name, suffix)
    if version is None or version in (suffix, without_fingerprint(suffix)):
        return name, suffix
    if without_fingerprint(version) == suffix:
        return name, version
    raise InvalidValue(f"encoder {_safe_repr(encoder)} conflicts with version {_safe_repr(version)}; pass one version")


def parse_invalidation(encoder: str, version: str | None) -> tuple[str, str | None]:
    """Do what `parse_encoder` does, but refuse NAME@VERSION alone, which reads like the version to delete."""
    name, kept = parse_encoder(encoder, version)
    assert name is not None
    if version is None and kept is not None:
        raise InvalidValue(
            f"encoder {_safe_repr(encoder)}: invalidate keeps one version and deletes the others, so pass the name "
            'alone and the version to keep as --version (in Python and HTTP, "version"). To delete one, use clear'
        )
    return name, kept


class FeatureKey:
    """A cache key. `packed` is its 64-byte form: the image digest followed by the encoder identity's digest."""

    __slots__ = ("encoder", "packed")
    packed: Final[bytes]
    encoder: Final[EncoderIdentity]

    def __init__(self, digest: bytes, encoder: EncoderIdentity) -> None:
        if len(digest) != DIGEST_BYTES:
            raise InvalidValue(f"digest of {len(digest)} bytes: expected {DIGEST_BYTES}")
        self.encoder = encoder
        self.packed = digest + encoder.digest

    @property
    def digest(self) -> bytes:
        """The 32-byte image digest."""
        return self.packed[:DIGEST_BYTES]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, FeatureKey) and self.packed == other.packed

    def __hash__(self) -> int:
        return hash(self.packed)

    def __repr__(self) -> str:
        return f"FeatureKey({self.digest!r}, {self.encoder!r})"

    def __str__(self) -> str:
        return f"{self.digest.hex()[:8]}… by {self.encoder}"


class SearchableKey(FeatureKey):
    """The key of an image outside any namespace, which may be listed to any authorized client.

    The digest alone does not reveal this, so payloads created with such a key carry a flag (`payload.py`).
    """

    __slots__ = ()


class QueryKey(FeatureKey):
    """The key of an image outside any namespace that is encoded only to search with it. It is not a search result."""

    __slots__ = ()


class TextKey(FeatureKey):
    """The key of a text's embedding. It is not an image's entry, so listings neither show nor count it."""

    __slots__ = ()


def _is_valid_string(text: object, pattern: re.Pattern[str], chars_max: int) -> bool:
    return isinstance(text, str) and len(text) <= chars_max and pattern.fullmatch(text) is not None


def _safe_repr(value: object) -> str:
    """Return a truncated, escaped representation of `value` for error messages."""
    return ascii(value if not isinstance(value, str) or len(value) <= 80 else value[:77] + "...")[:240]

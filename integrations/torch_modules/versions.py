"""Spells a module's fingerprint as an encoder version, in parts that show why two devices do not share entries."""

from __future__ import annotations

import re
from base64 import urlsafe_b64encode
from collections.abc import Mapping
from typing import Final

from ...client.call_keys.hashing import hash_value

# The structure covers the libraries and Python, whose short hashes only serve to explain a difference.
_VERSION: Final = re.compile(r"m([\w-]{23})\.([\w-]{23})\.([\w-]{3})([\w-]{3})([\w-]{3})([\w-]{3})", re.ASCII)
_LEGACY_VERSION: Final = re.compile(r"[0-9a-f]{64}")
_ENVIRONMENT: Final = "version of torch", "version of transformers", "versions of other libraries", "version of Python"


def hash_environment(libraries: Mapping[str, object], python: str) -> str:
    """Return the part of a version that describes `libraries`. `python` is empty if its version does not matter."""
    others = sorted((name, version) for name, version in libraries.items() if name not in ("torch", "transformers"))
    parts = libraries.get("torch"), libraries.get("transformers"), others, python
    return "".join(_spell(hash_value(part), 3) for part in parts)


def format_version(structure: bytes, weights: bytes, environment: str, *, is_training: bool = False) -> str:
    """Return a version with 138 bits of each digest.

    Training mode has its own prefix, so that `describe_difference` does not blame the mode on another device's code.
    """
    prefix = "t" if is_training else "m"
    return f"{prefix}{_spell(structure, 23)}.{_spell(weights, 23)}.{environment}"


def is_legacy_version(version: str) -> bool:
    return _LEGACY_VERSION.fullmatch(version) is not None


def has_structure(version: str, structure: bytes) -> bool:
    match = _VERSION.fullmatch(version)
    return match is not None and match[1] == _spell(structure, 23)


def describe_difference(own: str, other: str) -> str | None:
    """Return the parts in which two versions differ, or None if they are equal or belong to unrelated models."""
    ours, theirs = _VERSION.fullmatch(own), _VERSION.fullmatch(other)
    if ours is None or theirs is None:
        return None
    structure, weights, *environment = (a != b for a, b in zip(ours.groups(), theirs.groups(), strict=True))
    if _spell(hash_value(""), 3) in (ours[6], theirs[6]):  # Only a model with the user's code records its Python.
        environment[-1] = False
    if structure and weights and not any(environment):
        return None
    parts = [label for label, differs in zip(_ENVIRONMENT, environment, strict=True) if differs]
    parts += ["code or configuration"] * (structure and not parts) + ["weights"] * weights
    return " and ".join(parts) or None


def _spell(digest: bytes, chars: int) -> str:
    return urlsafe_b64encode(digest)[:chars].decode()

"""The naming scheme of the objects in a store.

    features/ENCODER/IMAGE      A payload in format version 1.
    features/2/ENCODER/IMAGE    A payload in format version 2. It has a separate prefix because nodes of the first
                                release would delete it as corrupt.
    packs/ENCODER/PACK          Many payloads from one encoder (see pack.py).
    encoders/ENCODER.json       An encoder's name, version and fingerprint.
    removed/ENCODER/IMAGE       An empty tombstone that hides the entry in any pack.
    edgecache-cloud.txt         The marker. It distinguishes a directory from an empty mount point (directory_store.py)
                                and is used to verify read permission on a bucket (permissions.py).
    edgecache-probe.txt         Written and deleted to find out whether a store accepts uploads again.

ENCODER and IMAGE are the digests of the encoder's identity and of the image, as 64 hexadecimal digits. Names can
therefore be derived from a packed key, are never truncated and contain no user-supplied text.
"""

from __future__ import annotations

import json
import re

from ...protocol.errors import InvalidValue
from ...protocol.keys import DIGEST_BYTES, EncoderIdentity

FEATURES, FEATURES_2, PACKS, REMOVED, ENCODERS = "features/", "features/2/", "packs/", "removed/", "encoders/"
MARKER = "edgecache-cloud.txt"
MARKER_TEXT = b"""\
edgecache keeps features of images here.

Leave this file where it is: a node that has used this directory waits until it sees the file again, and takes the
directory for one that is not mounted until then.
"""
PROBE = "edgecache-probe.txt"
PROBE_TEXT = b"edgecache has tested whether it can write here. This file may be deleted.\n"

_HEX_DIGEST = re.compile(r"[0-9a-f]{64}", re.ASCII)


def feature_name(key: bytes) -> str:
    """Return the object name for a packed key's payload in format version 1."""
    return _object_name(FEATURES, key)


def feature_name_v2(key: bytes) -> str:
    """Return the object name for a packed key's payload in format version 2."""
    return _object_name(FEATURES_2, key)


def tombstone_name(key: bytes) -> str:
    """Return the name of the tombstone that marks `key` as deleted while packs may still contain it."""
    return _object_name(REMOVED, key)


def pack_name(encoder: bytes, digest: bytes) -> str:
    """Return the object name of a pack, given the encoder's digest and the pack's own digest."""
    return f"{PACKS}{encoder.hex()}/{digest.hex()}"


def descriptor_name(digest: bytes) -> str:
    """Return the name of the JSON object that describes the encoder with this digest."""
    return f"{ENCODERS}{digest.hex()}.json"


def encoder_prefix(kind: str, encoder: bytes) -> str:
    """Return the prefix of an encoder's objects under `kind`: `FEATURES`, `FEATURES_2`, `PACKS` or `REMOVED`."""
    return f"{kind}{encoder.hex()}/"


def parse_trailing_digest(name: str) -> bytes | None:
    """Parse the last path component of `name` as a digest, or return None if it is not one."""
    last = name.rpartition("/")[2]
    return bytes.fromhex(last) if _HEX_DIGEST.fullmatch(last) else None


def serialize_identity(identity: EncoderIdentity) -> bytes:
    """Serialize an encoder's identity as JSON, for nodes that do not know the encoder and for lifecycle rules."""
    fields = {"name": identity.name, "version": identity.version, "fingerprint": identity.fingerprint.hex()}
    return json.dumps(fields).encode()


def parse_identity(description: bytes, digest: bytes) -> EncoderIdentity | None:
    """Parse the output of `serialize_identity`. Return None if it is malformed or does not match `digest`."""
    try:
        fields = json.loads(description)
        parsed = EncoderIdentity(fields["name"], fields["version"], bytes.fromhex(fields["fingerprint"]))
    except (ValueError, TypeError, KeyError, RecursionError, InvalidValue):
        return None
    return parsed if parsed.digest == digest else None


def _object_name(kind: str, key: bytes) -> str:
    return f"{kind}{key[DIGEST_BYTES:].hex()}/{key[:DIGEST_BYTES].hex()}"

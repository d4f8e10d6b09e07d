"""The names of the objects in an object store.

    features/ENCODER/IMAGE      one payload of format version 1
    features/2/ENCODER/IMAGE    one of format version 2: nodes of the first release would take it for damaged, and
                                delete it
    packs/ENCODER/PACK          many payloads of one encoder (pack.py)
    encoders/ENCODER.json       name, version and fingerprint of an encoder
    removed/ENCODER/IMAGE       an empty object: do not read this feature from a pack any more
    edgecache-cloud.txt         the marker: in a directory it distinguishes the right one from an empty mount point
                                (by_directory.py), in a bucket it proves the right to read (rights.py)

ENCODER is the digest of an encoder's whole identity and IMAGE that of an image, 64 hexadecimal digits each. So a packed
key is enough to name an object, no name is ever shortened, and none contains text that a user chose.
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

_DIGITS = re.compile(r"[0-9a-f]{64}", re.ASCII)


def feature(key: bytes) -> str:
    """The name of the payload of a packed key, in format version 1."""
    return _of_key(FEATURES, key)


def feature_2(key: bytes) -> str:
    """The name of the payload of a packed key, in format version 2."""
    return _of_key(FEATURES_2, key)


def removed(key: bytes) -> str:
    """The name of the object that marks `key` as removed, though packs with it may remain."""
    return _of_key(REMOVED, key)


def pack(encoder: bytes, digest: bytes) -> str:
    """The name of a pack of features of the encoder whose identity has the digest `encoder`."""
    return f"{PACKS}{encoder.hex()}/{digest.hex()}"


def encoder(digest: bytes) -> str:
    """The name of the object that describes the encoder whose identity has that digest."""
    return f"{ENCODERS}{digest.hex()}.json"


def of_encoder(kind: str, encoder: bytes) -> str:
    """The beginning of the names of all objects of one encoder and kind (FEATURES, FEATURES_2, PACKS, REMOVED)."""
    return f"{kind}{encoder.hex()}/"


def last_digest(name: str) -> bytes | None:
    """The digest that `name` ends with; None for a name that is not ours."""
    last = name.rpartition("/")[2]
    return bytes.fromhex(last) if _DIGITS.fullmatch(last) else None


def described(identity: EncoderIdentity) -> bytes:
    """The content of `encoder(identity.digest)`: for nodes that do not know the encoder, and for expiry rules."""
    fields = {"name": identity.name, "version": identity.version, "fingerprint": identity.fingerprint.hex()}
    return json.dumps(fields).encode()


def identity(description: bytes, digest: bytes) -> EncoderIdentity | None:
    """The encoder in `description`; None if that does not describe the encoder whose identity has this digest."""
    try:
        fields = json.loads(description)
        described = EncoderIdentity(fields["name"], fields["version"], bytes.fromhex(fields["fingerprint"]))
    except (ValueError, TypeError, KeyError, RecursionError, InvalidValue):
        return None
    return described if described.digest == digest else None


def _of_key(kind: str, key: bytes) -> str:
    return f"{kind}{key[DIGEST_BYTES:].hex()}/{key[:DIGEST_BYTES].hex()}"

"""The user key, with which a user proves who they are to a keyless node that cannot identify its callers.

Only Linux names the user behind a TCP or UDP socket, and a sandbox may forbid even that. A node there draws a key in
the format of a cluster key, and keeps it where only its user can read it. That user's other nodes and clients find the
same file. The key stands in only for the user's identity, so the node still listens on loopback alone.
"""

from __future__ import annotations

import logging
import os
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from ...protocol.errors import InvalidValue
from .cluster_key import SECRET_BYTES, ClusterKey, create_key_file, read_keys, read_node_keys

_FILE_NAME: Final = "user.key"

_log = logging.getLogger(__name__)


class UserKey(NamedTuple):
    key: ClusterKey
    path: Path | None
    """The key's file, or None if it could not be saved, so that nobody else has the key."""


def read_user_key(data_root: Path | None) -> ClusterKey | None:
    """Return the key that one of this user's nodes has drawn, if any."""
    if data_root is not None:
        with suppress(InvalidValue):
            return read_keys(data_root / _FILE_NAME, checks_mode=False)[0]
    return None


def draw_user_key(data_root: Path | None) -> UserKey:
    """Return this user's key, creating it if necessary. Raises `InvalidValue` if an existing file is unusable."""
    reason = "this user has no home directory"
    if data_root is not None:
        path = data_root / _FILE_NAME
        try:
            if not os.path.lexists(path):
                _create_atomically(path)
            return UserKey(read_node_keys(path)[0], path)
        except OSError as error:
            reason = f"{path}: {error.strerror}"
    _log.warning("callers that the node cannot identify need --cluster-key, because it cannot save a key (%s)", reason)
    return UserKey(ClusterKey.from_secret(secrets.token_bytes(SECRET_BYTES)), None)


def _create_atomically(path: Path) -> None:
    """Create a key file unless it exists. Nodes that start together must read the same, complete key."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    draft = path.with_name(f"{path.name}.{secrets.token_hex(8)}")
    create_key_file(draft)
    try:
        with suppress(FileExistsError):
            os.link(draft, path)
    finally:
        draft.unlink()

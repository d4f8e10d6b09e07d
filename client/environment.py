"""Reads the default connection settings of the client and the `edgecache` command from environment variables."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

from ..common.network.cluster_key import read_keys
from ..common.text_files import decode_text, describe_stray_character, split_words
from ..protocol.errors import InvalidValue

if TYPE_CHECKING:
    from ..common.network.cluster_key import ClusterKey

URL, CLUSTER_KEY, NAMESPACE = "EDGECACHE_URL", "EDGECACHE_CLUSTER_KEY", "EDGECACHE_NAMESPACE"
TOKEN, AUTOSTART = "EDGECACHE_TOKEN", "EDGECACHE_AUTOSTART"
TRUST_TIMESTAMPS = "EDGECACHE_TRUST_TIMESTAMPS"

_log = logging.getLogger(__name__)


def get_variable(variable: str) -> str | None:
    """Return an environment variable, or None if it is unset or empty, as service configurations may leave it."""
    return os.environ.get(variable) or None


def allows_autostart() -> bool:
    """Return whether the private node may be started and used."""
    return _is_enabled(AUTOSTART)


def trusts_timestamps() -> bool:
    """Return whether a file whose timestamps have not changed may be identified without reading it."""
    return _is_enabled(TRUST_TIMESTAMPS)


def _is_enabled(variable: str) -> bool:
    return (get_variable(variable) or "1").strip().lower() not in ("0", "false", "no", "off")


def read_secret(file: str) -> str:
    """Read a namespace secret from `file`, which may have comments. A lone word is the secret even if it starts with #.

    Raises `OSError` if the file cannot be read, and `InvalidValue` unless it holds exactly one word besides comments.
    """
    text = decode_text(Path(file).read_bytes(), f"namespace {os.fspath(file)!a}")
    words = text.split()
    if len(words) != 1:
        words = split_words(text)
    if stray := describe_stray_character(words):
        raise InvalidValue(f"namespace {os.fspath(file)!a}: expected a secret of visible ASCII characters.{stray}")
    if len(words) != 1:
        raise InvalidValue(
            f"namespace {os.fspath(file)!a}: found {len(words)} words; expected one secret without spaces. "
            "Comments start with #, so a secret that does too must be alone in its file."
        )
    return words[0]


def load_credentials(
    cluster_key: str | Path | None = None, token: str | None = None
) -> tuple[list[str], tuple[ClusterKey, ...]]:
    """Return the bearer tokens and cluster keys from the arguments, or else from the environment.

    Raises:
        InvalidValue: If both arguments are given or the `cluster_key` file is unusable.
    """
    if cluster_key is not None and token is not None:
        raise InvalidValue("Pass either cluster_key or token, not both.")
    if token is not None:
        return [_trim_token(token)], ()
    keys = load_cluster_keys() if cluster_key is None else read_keys(Path(cluster_key))
    if not keys and (token := get_variable(TOKEN)) is not None:
        return [_trim_token(token)], ()
    return [key.token for key in keys], keys


def find_key_file(cluster_key: str | Path | None = None) -> Path | None:
    """Return the absolute path of the file from which `load_credentials` takes its keys, if it takes any."""
    file = get_variable(CLUSTER_KEY) if cluster_key is None else cluster_key
    return None if file is None else Path(file).absolute()


def _trim_token(token: str) -> str:
    """Remove the byte-order mark and final newline of a token that came from a file. The transport validates it."""
    return token.removeprefix("\ufeff").strip() if isinstance(token, str) else token


def load_cluster_keys() -> tuple[ClusterKey, ...]:
    """Load the keys in the file named by EDGECACHE_CLUSTER_KEY, if it is set.

    An unusable file only logs a warning and yields no keys, because the node on this machine does not require one.
    """
    if (file := get_variable(CLUSTER_KEY)) is None:
        return ()
    try:
        return read_keys(Path(file))
    except InvalidValue as error:  # Nodes use this variable too, and their key may be readable only by root.
        _log.warning("Ignoring %s: %s", CLUSTER_KEY, error)
        return ()


def load_namespace() -> str | None:
    """Load the secret in the file named by EDGECACHE_NAMESPACE, or return None if the variable is unset.

    Raises:
        InvalidValue: If the file cannot be read. Continuing without it would expose private features to everyone.
    """
    if (file := get_variable(NAMESPACE)) is None:
        return None
    try:
        return read_secret(file)
    except OSError as error:
        raise InvalidValue(f"{NAMESPACE} {file!a}: {error.strerror}") from None

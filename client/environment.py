"""What the environment says about the node to ask, for `edgecache` and for programs that do not say it themselves."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

from ..common.network.cluster_key import read_keys
from ..common.text_files import text_of
from ..protocol.errors import InvalidValue

if TYPE_CHECKING:
    from ..common.network.cluster_key import ClusterKey

URL, CLUSTER_KEY, NAMESPACE = "EDGECACHE_URL", "EDGECACHE_CLUSTER_KEY", "EDGECACHE_NAMESPACE"

_log = logging.getLogger(__name__)


def said(variable: str) -> str | None:
    """The value of `variable`; None if it is empty, too, as a service's or a container's settings may leave it."""
    return os.environ.get(variable) or None


def secret_in(file: str) -> str:
    """The secret of a namespace, from its file. OSError."""
    return text_of(Path(file).read_bytes()).strip()


def cluster_keys() -> tuple[ClusterKey, ...]:
    """The keys that the environment names. A node on this device wants none, so a program works without them, too."""
    if (file := said(CLUSTER_KEY)) is None:
        return ()
    try:
        return read_keys(Path(file))
    except InvalidValue as error:  # nodes have this variable as well, and their key may be for root alone
        _log.warning("%s is not used: %s", CLUSTER_KEY, error)
        return ()


def namespace() -> str | None:
    """The secret that the environment names; without it, features that are to stay apart would be there for all."""
    if (file := said(NAMESPACE)) is None:
        return None
    try:
        return secret_in(file)
    except OSError as error:
        raise InvalidValue(f"{NAMESPACE} {file!a}: {error.strerror}") from None

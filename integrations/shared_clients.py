"""Gives all cached functions and models of a process one client for each configuration.

A client costs a thread, an event loop and several sockets, and a process pool unpickles its function for every task.
A forked child keeps the table, because an inherited `SyncClient` opens its own connections.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from ..client import environment
from ..client.calls.greenlets import ProcessLock
from ..client.defaults import DefaultTimeout
from ..client.sync import SyncClient
from ..common.bounded_dict import BoundedDict
from ..common.variables import PREFIX

# Beyond this, the least recently requested client lives only as long as its users.
CLIENTS_MAX: Final = 16
# The settings that a client reads, or passes on to the private node that it starts.
_VARIABLES: Final = (
    environment.URL, environment.TOKEN, environment.AUTOSTART, f"{PREFIX}DISK", "HOME", "XDG_DATA_HOME",
)  # fmt: skip

_clients: BoundedDict[object, SyncClient] = BoundedDict(CLIENTS_MAX)
_lock = ProcessLock()


def get_shared_client(
    url: str | None,
    timeout_s: float,
    cluster_key: str | Path | None = None,
    token: str | None = None,
    namespace: str | None = None,
) -> SyncClient:
    """Return the client for these arguments and the current environment. The caller must not close it.

    Raises:
        InvalidValue: If `SyncClient` rejects the configuration.
    """
    files = cluster_key, os.environ.get(environment.CLUSTER_KEY), os.environ.get(environment.NAMESPACE)
    timeout = timeout_s, isinstance(timeout_s, DefaultTimeout)
    key = url, timeout, token, namespace, *files, *map(_read_secrets, files), *map(os.environ.get, _VARIABLES)
    with _lock.get():
        client = _clients.pop(key, None)
        if client is None:
            client = SyncClient(url, timeout_s=timeout_s, cluster_key=cluster_key, token=token, namespace=namespace)
        _clients[key] = client
    return client


def _read_secrets(path: str | Path | None) -> bytes | None:
    """Return the contents of a key or namespace file, which may have been replaced since the last client read it."""
    if path:
        with suppress(OSError):
            return Path(path).read_bytes()
    return None

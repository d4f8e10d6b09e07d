"""Selects the certificate of an HTTPS connection: the cluster's for key holders, and any operator's for others."""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from ....common.bounded_dict import BoundedDict
from ....common.users import find_user
from ....protocol.errors import InvalidValue
from .host_check import allowed_hosts

if TYPE_CHECKING:
    from ....common.network.cluster_key import ClusterKey

CONTEXTS_MAX = 32  # One for each address at which the node has been reached.

_log = logging.getLogger(__name__)


class HttpsCertificates:
    """Provides the server's TLS context, and follows changes to the node's hosts and to the operator's certificate."""

    def __init__(
        self,
        cluster_keys: Sequence[ClusterKey],
        certificate: Path | None = None,
        key: Path | None = None,
        host_names: Sequence[str] = (),
    ) -> None:
        """Prove one of `cluster_keys` to a client that sends its name as the SNI, and serve `certificate` to the rest.

        Without `certificate`, the rest get one from the cluster's CA, for the machine's names and `host_names`. `key`
        defaults to the certificate's file. Raises `InvalidValue` if either file is unusable.
        """
        self._cluster_keys = cluster_keys
        self._host_names = host_names
        self._by_key_name = {each.name: _issue_context(each) for each in cluster_keys}
        self._by_hosts: BoundedDict[frozenset[str], ssl.SSLContext] = BoundedDict(CONTEXTS_MAX)
        self._files = (certificate, key or certificate) if certificate is not None else ()
        self._file_versions = self._stat_files()
        self._operator_context = _load_context(*self._files) if self._files else None

    @property
    def has_operator_certificate(self) -> bool:
        return bool(self._files)

    def choose_context(self, local_host: str) -> ssl.SSLContext:
        """Return the context for a new connection, which has reached the node at the address `local_host`."""
        self._reload_operator_context()
        context = self._operator_context or self._ensure_cluster_context(local_host)
        context.sni_callback = self._select_context
        return context

    def _ensure_cluster_context(self, local_host: str) -> ssl.SSLContext:
        hosts = allowed_hosts(self._host_names) | {local_host}
        if hosts not in self._by_hosts:
            # During a rotation, a client may not have the new key's CA yet.
            self._by_hosts[hosts] = _issue_context(self._cluster_keys[-1], hosts)
        return self._by_hosts[hosts]

    def _reload_operator_context(self) -> None:
        """Load the operator's files if they have changed. After an unusable renewal, keep the previous context."""
        if self._files and (versions := self._stat_files()) != self._file_versions:
            self._file_versions = versions
            try:
                self._operator_context = _load_context(*self._files)
                _log.info("Reloaded the HTTPS certificate.")
            except InvalidValue as error:
                _log.warning("Keeping the previous HTTPS certificate: %s", error)

    def _stat_files(self) -> list[tuple[int, int, int]]:
        try:
            return [(status.st_ino, status.st_ctime_ns, status.st_size) for status in map(Path.stat, self._files)]
        except OSError:
            return []

    def _select_context(
        self, connection: ssl.SSLSocket | ssl.SSLObject, server_name: str | None, default: ssl.SSLContext
    ) -> None:
        connection.context = self._by_key_name.get(server_name or "", default)


def _issue_context(key: ClusterKey, hosts: Iterable[str] = ()) -> ssl.SSLContext:
    from ....common.network.certificates import create_https_server_context  # This import takes 0.1 s.

    return create_https_server_context(key, hosts)


def _load_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """Return a server context for TLS 1.2 and later. Raises `InvalidValue` if a file is unusable."""

    def refuse_passphrase() -> NoReturn:  # OpenSSL would prompt on the terminal.
        raise InvalidValue(f"--tls-key {key}: the key has a passphrase; remove it with openssl pkey")

    for flag, path in (("--tls-cert", certificate), ("--tls-key", key)):
        try:
            if path.exists() and not path.is_file():  # Opening a FIFO would block forever.
                raise InvalidValue(f"{flag} {path}: not a regular file")
            path.open("rb").close()
        except PermissionError:
            user = find_user(os.geteuid()).name
            raise InvalidValue(
                f"{flag} {path}: user {user} may not read it; copy it with sudo install -m 600 -o {user} FILE COPY"
            ) from None
        except OSError as error:
            raise InvalidValue(f"{flag} {path}: {error.strerror}") from None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificate, key, refuse_passphrase)
    except OSError as error:
        reason = (getattr(error, "reason", None) or "not found").lower().replace("_", " ")
        raise InvalidValue(
            f"--tls-cert {certificate}: expected a PEM certificate, and its PEM private key in that file or in "
            f"--tls-key ({reason})"
        ) from None
    return context

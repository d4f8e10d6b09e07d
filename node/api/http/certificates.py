"""Selects the certificate of an HTTPS connection: the cluster's for key holders, and the operator's for others."""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

from ....common.users import find_user
from ....protocol.errors import InvalidValue

_log = logging.getLogger(__name__)


class HttpsCertificates:
    """Provides the server's TLS context, and reloads the operator's certificate when its files change."""

    def __init__(
        self, by_key_name: Mapping[str, ssl.SSLContext], certificate: Path | None = None, key: Path | None = None
    ) -> None:
        """Serve `by_key_name` to clients that send a cluster key's name as the SNI, and `certificate` to the rest.

        `key` defaults to the certificate's file. Raises `InvalidValue` if either file is unusable.
        """
        self._by_key_name = by_key_name
        self._files = (certificate, key or certificate) if certificate is not None else ()
        self._file_versions = self._stat_files()
        self._context = self._create_context()

    @property
    def has_operator_certificate(self) -> bool:
        return bool(self._files)

    def refresh_context(self) -> ssl.SSLContext:
        """Return the context for a new connection. After an unusable renewal, that is the previous context."""
        if (versions := self._stat_files()) != self._file_versions:
            self._file_versions = versions
            try:
                self._context = self._create_context()
                _log.info("Reloaded the HTTPS certificate.")
            except InvalidValue as error:
                _log.warning("Keeping the previous HTTPS certificate: %s", error)
        return self._context

    def _stat_files(self) -> list[tuple[int, int, int]]:
        try:
            return [(status.st_ino, status.st_ctime_ns, status.st_size) for status in map(Path.stat, self._files)]
        except OSError:
            return []

    def _create_context(self) -> ssl.SSLContext:
        context = _load_context(*self._files) if self._files else next(iter(self._by_key_name.values()))
        context.sni_callback = self._select_context
        return context

    def _select_context(
        self, connection: ssl.SSLSocket | ssl.SSLObject, server_name: str | None, default: ssl.SSLContext
    ) -> None:
        connection.context = self._by_key_name.get(server_name or "", default)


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

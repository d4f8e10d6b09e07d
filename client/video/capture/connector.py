"""Connects to a camera with the right proxy and the strictest TLS verification that its setting asks for."""

from __future__ import annotations

import errno
import logging
import time
from dataclasses import replace
from functools import lru_cache
from typing import Any

from ...images.files import Unreadable
from .containers import AUTHENTICATION_FAILED, import_av, open_container
from .hls import HlsFetcher
from .proxies import configure_proxy, find_proxy
from .sources import VideoSource, find_endpoint
from .tls import UNVERIFIED, Certificate, Trust, fetch_certificate, find_objection, list_trusts

_TLS_SCHEMES = ("https", "rtsps", "rtmps")
_REMEDY = "Set tls_verify (--tls-verify) to a file with the camera's certificate, or to false"

_log = logging.getLogger(__name__)


@lru_cache(maxsize=256)  # A service creates a new connector for each attempt until its camera delivers a frame.
def _warn_once(name: str, problem: str, remedy: str) -> None:
    _log.warning("%s: connecting without verification, because %s. %s.", name, problem, remedy)


class Connector:
    """Opens one source repeatedly, and remembers how its certificate was accepted."""

    def __init__(self, source: VideoSource) -> None:
        self.open_s = 0.0
        """The duration of the last successful connection attempt, in seconds."""
        self._av = import_av()
        self._source = source
        self._scheme, self._endpoint = source.address.partition("://")[0], find_endpoint(source.address)
        self._is_secure = self._scheme in _TLS_SCHEMES
        # A plain URL may redirect to HTTPS, but by then it has had no protection to lose.
        self._trusts = list_trusts(source.tls_verify if self._is_secure else source.tls_verify or False)
        self._trust = self._trusts[0]
        self._has_connected = False
        self._is_playlist = self._scheme == "https" and ".m3u8" in source.address

    def open(self, timeout_s: float, *, scan_for_jpegs: bool) -> Any:
        """Return an open PyAV container. Raises `Unreadable` or one of PyAV's errors."""
        try:
            return self._open(timeout_s, scan_for_jpegs)
        except self._av.FFmpegError as error:
            if error.errno != errno.EIO or not self._is_secure or not self._trust.is_verified:
                raise
            return self._open_with_other_trust(error, timeout_s, scan_for_jpegs)

    def _open_with_other_trust(self, failure: Exception, timeout_s: float, scan_for_jpegs: bool) -> Any:
        """Recover from or explain an I/O error, which is how FFmpeg reports a rejected certificate, among others."""
        failed, is_direct = self._trust, find_proxy(*self._endpoint) is None
        certificate = fetch_certificate(self._endpoint, timeout_s) if is_direct else None
        trusts = self._trusts.copy()
        if certificate is not None:  # A camera's own certificate rarely names its address, but is proof enough.
            pinned = [trust for trust in trusts if trust.ca_file and certificate.is_in(trust.ca_file)]
            trusts[:0] = [replace(trust, pinned=certificate) for trust in pinned]
        for trust in trusts:
            if trust != failed and (container := self._try(trust, timeout_s, scan_for_jpegs)) is not None:
                return container
        self._trust = failed
        objection = certificate and find_objection(self._endpoint, trusts[0], timeout_s)
        if certificate is not None and trusts[0].pinned is not None and not self._is_playlist:
            objection = objection or certificate.defect
        problem = f"{certificate or 'its certificate'} is not trusted" + (f": {objection}" if objection else "")
        if not objection and self._has_connected:
            raise failure
        if self._source.tls_verify is not None:
            if not objection:
                problem = f"{'the connection failed' if certificate else 'no such host'}, or {problem}"
            raise Unreadable(self._source.name, f"{problem}. {self._suggest_remedy(certificate)}.")
        # Without an objection, only a successful connection shows that the certificate was at fault.
        container = None if objection else self._try(UNVERIFIED, timeout_s, scan_for_jpegs)
        if not objection and container is None:
            raise failure
        _warn_once(self._source.name, problem, self._suggest_remedy(certificate))
        self._trust = UNVERIFIED
        return container or self._open(timeout_s, scan_for_jpegs)

    def _suggest_remedy(self, certificate: Certificate | None) -> str:
        """Recommend pinning the certificate, unless FFmpeg would reject it even then."""
        if certificate is None or certificate.defect is None or self._is_playlist:
            return _REMEDY
        return (
            "Give the camera a current certificate with a host name and set tls_verify (--tls-verify) to that file, "
            "or set it to false"
        )

    def _try(self, trust: Trust, timeout_s: float, scan_for_jpegs: bool) -> Any:
        """Switch to `trust` and return a container if that works. Return None after an I/O error."""
        previous, self._trust = self._trust, trust
        try:
            return self._open(timeout_s, scan_for_jpegs)
        except BaseException as error:
            self._trust = previous
            if isinstance(error, self._av.FFmpegError) and error.errno == errno.EIO:
                return None
            raise

    def _open(self, timeout_s: float, scan_for_jpegs: bool) -> Any:
        container, started_at = None, time.monotonic()
        if scan_for_jpegs or not self._is_playlist:
            container = self._open_unless_playlist(timeout_s, scan_for_jpegs)
        if container is None:
            container, self._is_playlist = self._open_playlist(timeout_s), True
        self._has_connected, self.open_s = True, time.monotonic() - started_at
        return container

    def _open_unless_playlist(self, timeout_s: float, scan_for_jpegs: bool) -> Any:
        """Let FFmpeg connect by itself. Return None if the URL may serve an HTTPS playlist, despite its name."""
        options = self._trust.to_options() | configure_proxy(self._scheme, *self._endpoint)
        try:
            container = open_container(self._source, timeout_s, scan_for_jpegs=scan_for_jpegs, network=options)
        except self._av.InvalidDataError:  # This is also the error if FFmpeg rejects the certificate for a segment.
            if self._scheme != "https" or scan_for_jpegs or self._has_connected:
                raise
            return None
        if self._scheme == "https" and container.format.name == "hls":
            container.close()
            return None
        return container

    def _open_playlist(self, timeout_s: float) -> Any:
        try:
            fetcher = HlsFetcher(self._trust.to_context(), timeout_s)
        except OSError:
            raise self._av.error.OSError(errno.EIO, "unusable certificate file") from None
        try:
            return open_container(self._source, timeout_s, fetch_playlist=fetcher)
        except self._av.FFmpegError:
            if (cause := fetcher.error) is None:
                raise
            if cause.errno == errno.EACCES:
                raise Unreadable(self._source.name, AUTHENTICATION_FAILED) from None
            raise self._av.error.OSError(cause.errno, cause.strerror) from None

"""Downloads HTTPS playlists and their segments for FFmpeg, whose HLS demuxer does not pass TLS options on.

Left to itself, it accepts any certificate for a segment before PyAV 19, and on most systems none from then on.
"""

from __future__ import annotations

import errno
import io
import re
import ssl
from collections.abc import Mapping
from http.client import HTTPException, HTTPResponse
from http.cookiejar import CookieJar
from typing import Any
from urllib import request
from urllib.error import HTTPError, URLError
from urllib.parse import quote, unquote, urljoin, urlsplit

from .proxies import find_proxy
from .sources import find_endpoint

SEGMENT_BYTES_MAX = 256 << 20
_SIGNATURE = b"#EXTM3U"
_ENCRYPTED = re.compile(r"^crypto[+:]")
_PLAYLIST_URI = re.compile(r'(?<=URI=")[^"]*|^[^#\s][^\r\n]*', re.MULTILINE)


class HlsFetcher:
    """The `io_open` callback of one connection."""

    def __init__(self, context: ssl.SSLContext, timeout_s: float) -> None:
        self.error: OSError | None = None
        """The latest failure. Its message contains no URL."""
        self.rejected_server: tuple[str, int] | None = None
        """The host and port of the latest server whose certificate was rejected."""
        self._context, self._timeout_s = context, timeout_s
        self._has_playlist = False
        self._cookies = CookieJar()
        self._passwords = _Passwords()

    def __call__(self, url: str, _flags: int, options: Mapping[str, str]) -> io.BytesIO:
        """Return the resource at `url`. A failure gives an empty one, because PyAV prints the errors of a callback."""
        try:
            data = self._download(_ENCRYPTED.sub("", url), options)
            if "offset" in options and "end_offset" in options and not _ENCRYPTED.match(url):
                return _ByteRange(data, int(options["offset"]))
            return io.BytesIO(_decrypt(data, options) if _ENCRYPTED.match(url) else data)
        except HTTPError as error:
            error.close()
            self.error = OSError(errno.EACCES if error.code in (401, 403) else errno.EPROTO, f"HTTP error {error.code}")
        except _Rejected as error:
            self.error, self.rejected_server = OSError(errno.EIO, "download failed"), error.server
        except (OSError, HTTPException, ValueError) as error:
            cause = getattr(error, "reason", error)
            is_plain = isinstance(cause, OSError) and cause.errno and not isinstance(cause, ssl.SSLError)
            self.error = cause if is_plain and isinstance(cause, OSError) else OSError(errno.EIO, "download failed")
        return io.BytesIO()

    def _download(self, url: str, options: Mapping[str, str]) -> bytes:
        parts = urlsplit(url)
        if parts.scheme not in ("http", "https", "data"):
            raise OSError(errno.EPROTO, "a playlist may name only HTTP and HTTPS URLs")
        host = parts.netloc.rpartition("@")[2]
        self._passwords.remember(url)
        url = quote(parts._replace(netloc=host, fragment="").geturl(), safe="%/:?=&@+,;$!*'()[]")
        proxy = find_proxy(*find_endpoint(url))
        opener = request.build_opener(
            _ProxyHandler({"http": proxy, "https": proxy} if proxy else {}),
            _HttpsHandler(context=self._context),
            request.HTTPCookieProcessor(self._cookies),
            request.HTTPBasicAuthHandler(self._passwords),
            request.HTTPDigestAuthHandler(self._passwords),
        )
        headers = {}
        if "end_offset" in options:
            headers["Range"] = f"bytes={options.get('offset', 0)}-{int(options['end_offset']) - 1}"
        with opener.open(request.Request(url, headers=headers), timeout=self._timeout_s) as response:
            data: bytes = response.read(len(_SIGNATURE))
            self._has_playlist |= data == _SIGNATURE
            if self._has_playlist:  # Otherwise, this is some other stream, which may be endless.
                data += response.read(SEGMENT_BYTES_MAX)
        if len(data) > SEGMENT_BYTES_MAX:
            raise OSError(errno.EFBIG, f"a segment exceeds the limit of {SEGMENT_BYTES_MAX} bytes")
        if response.url != url and data.startswith(_SIGNATURE):  # FFmpeg does not see the redirection.
            return _PLAYLIST_URI.sub(lambda uri: urljoin(response.url, uri[0]), data.decode()).encode()
        return data


class _Passwords(request.HTTPPasswordMgr):
    """Gives a password only to the scheme, host and port of its URL. urllib would send it to `http://` as well."""

    def __init__(self) -> None:
        super().__init__()
        self._by_origin: dict[tuple[str, str, int], tuple[str, str]] = {}

    def remember(self, url: str) -> None:
        parts = urlsplit(url)
        if parts.username is not None:
            self._by_origin[_find_origin(url)] = unquote(parts.username), unquote(parts.password or "")

    def find_user_password(self, realm: str, authuri: str) -> tuple[str | None, str | None]:
        return self._by_origin.get(_find_origin(authuri), (None, None))


def _find_origin(url: str) -> tuple[str, str, int]:
    return urlsplit(url).scheme, *find_endpoint(url)


class _ProxyHandler(request.ProxyHandler):
    """Routes a request only once. urllib would turn it into plain HTTP while it repeats it with the password."""

    def proxy_open(self, req: request.Request, proxy: str, type: str) -> Any:
        is_routed = req.host != unquote(urlsplit(req.full_url).netloc)
        return None if is_routed else super().proxy_open(req, proxy, type)


class _Rejected(Exception):
    """The certificate of `server` is not trusted."""

    def __init__(self, server: tuple[str, int]) -> None:
        self.server = server


class _HttpsHandler(request.HTTPSHandler):
    """Names the server whose certificate is rejected, which after a redirect is not the one that was requested."""

    def https_open(self, req: request.Request) -> HTTPResponse:
        try:
            return super().https_open(req)
        except URLError as error:
            if isinstance(error.reason, ssl.SSLCertVerificationError):
                raise _Rejected(find_endpoint(req.full_url)) from None
            raise


class _ByteRange(io.BytesIO):
    """A part of a file, addressed by its offsets in the whole file."""

    def __init__(self, data: bytes, start: int) -> None:
        super().__init__(data)
        self._start = start

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        return self._start + super().seek(max(0, offset - self._start) if whence == io.SEEK_SET else offset, whence)


def _decrypt(data: bytes, options: Mapping[str, str]) -> bytes:
    """Decrypt a segment with `METHOD=AES-128` (RFC 8216, section 4.3.2.4). Raises `ValueError` if it is malformed."""
    from cryptography.hazmat.primitives import ciphers, padding

    key, vector = (bytes.fromhex(options.get(name, "")) for name in ("key", "iv"))
    decryptor = ciphers.Cipher(ciphers.algorithms.AES(key), ciphers.modes.CBC(vector)).decryptor()
    unpadder = padding.PKCS7(128).unpadder()
    return unpadder.update(decryptor.update(data) + decryptor.finalize()) + unpadder.finalize()

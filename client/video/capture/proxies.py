"""Decides whether a camera is reached through `http_proxy`. FFmpeg alone ignores ranges and ports in `no_proxy`."""

from __future__ import annotations

import os
import socket
from base64 import b64encode
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from ipaddress import ip_address, ip_network
from urllib.parse import unquote, urlsplit

# FFmpeg ignores a proxy that is not an http:// URL. An empty string would not reach the requests for HLS segments.
_DIRECT = "direct"


def find_proxy(host: str, port: int) -> str | None:
    """Return the URL of the proxy for a lowercase `host`, or None. As in FFmpeg, `http_proxy` also applies to TLS."""
    proxy = os.environ.get("http_proxy", "")
    exempt = ",".join(os.environ.get(name, "") for name in ("no_proxy", "NO_PROXY")).lower().replace(",", " ").split()
    is_exempt = any(_matches(entry.removesuffix(f":{port}"), host) or _matches(entry, host) for entry in exempt)
    return proxy if proxy.startswith("http://") and not is_exempt else None


def configure_proxy(scheme: str, host: str, port: int) -> dict[str, str]:
    """Make FFmpeg agree with `find_proxy`, and return the options to open the camera with."""
    if "http_proxy" not in os.environ or find_proxy(host, port) is not None:
        return {}
    if scheme == "rtsps":  # Its demuxer passes no proxy option on, so name the host, which is exempt already.
        listed = os.environ.get("no_proxy", os.environ.get("NO_PROXY", ""))
        os.environ["no_proxy"] = listed if host in listed.split(",") else f"{listed},{host}"
    return {"http_proxy": _DIRECT}


def connect(address: tuple[str, int], timeout_s: float) -> socket.socket:
    """Return a TCP connection to `address`, through its proxy if it has one. Raises `OSError` or `ValueError`."""
    if (proxy := find_proxy(*address)) is None:
        return socket.create_connection(address, timeout_s)
    parts, headers = urlsplit(proxy), {}
    if parts.username is not None:
        credentials = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        headers["Proxy-Authorization"] = f"Basic {b64encode(credentials.encode()).decode()}"
    try:
        with closing(HTTPConnection(parts.hostname or "", parts.port or 80, timeout_s)) as tunnel:
            tunnel.set_tunnel(*address, headers)
            tunnel.connect()
            connection: socket.socket = tunnel.sock.dup()
            return connection
    except HTTPException as error:
        raise OSError(f"the proxy failed: {type(error).__name__}") from None


def _matches(entry: str, host: str) -> bool:
    """Return whether `entry` is `*`, a range that contains `host`, or its name or domain. Names are not resolved."""
    with suppress(ValueError):
        return ip_address(host) in ip_network(entry.replace("[", "").replace("]", ""), strict=False)
    return entry == "*" or f".{host.rstrip('.')}".endswith(f".{entry.strip('*.')}")

"""An HTTP camera on loopback whose responses a test supplies."""

from __future__ import annotations

import atexit
import io
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from PIL import Image

_reserved = socket.socket()
_reserved.bind(("127.0.0.1", 0))
atexit.register(_reserved.close)
REFUSING = f"127.0.0.1:{_reserved.getsockname()[1]}"
"""An address that this process holds without listening."""


def jpeg(pixels: Any) -> bytes:
    Image.fromarray(pixels).save(file := io.BytesIO(), "JPEG", quality=90)
    return file.getvalue()


@contextmanager
def web_camera(respond: Callable[[str], bytes | Iterable[bytes] | None], media_type: str = "") -> Iterator[str]:
    """Yield a URL with a password. `respond` maps a path to a body, to the chunks of a stream, or to None for a 503."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = respond(self.path)
            self.send_response_only(503 if body is None else 200)
            self.send_header("Content-Type", media_type or "application/octet-stream")
            if isinstance(body, bytes):
                self.send_header("Content-Length", str(len(body)))
                body = [body]
            with suppress(ConnectionError):
                self.end_headers()
                for chunk in body or ():
                    self.wfile.write(chunk)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://admin:hunter2#d@127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()

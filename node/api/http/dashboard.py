"""Serves the dashboard. Its files are inlined, because a browser without a token may fetch only the page itself."""

from __future__ import annotations

import base64
import hashlib
from pathlib import Path

from aiohttp import hdrs, web

_SCRIPTS = (
    "dom.js", "api.js", "sha256.js", "charts.js", "fleet.js", "labels.js", "pictures.js", "refusals.js", "hashes.js",
    "explore.js", "main.js",
)  # fmt: skip


def _read(name: str) -> str:
    return (Path(__file__).with_name("static") / name).read_text(encoding="utf-8")


def _hash_source(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


_STYLE, _SCRIPT = _read("style.css"), "\n".join(['"use strict";', *map(_read, _SCRIPTS)])
_PAGE = _read("index.html").replace("<style>", f"<style>{_STYLE}").replace("<script>", f"<script>{_SCRIPT}")
_HEADERS = {
    "Content-Security-Policy": (
        f"default-src 'none'; script-src {_hash_source(_SCRIPT)}; style-src {_hash_source(_STYLE)}; "
        "connect-src 'self'; img-src data: blob:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Referrer-Policy": "no-referrer",
    hdrs.CACHE_CONTROL: "no-cache",
}


async def serve_dashboard(request: web.Request) -> web.StreamResponse:
    """Respond with the page, which contains no data about the node."""
    return web.Response(text=_PAGE, content_type="text/html", headers=_HEADERS)

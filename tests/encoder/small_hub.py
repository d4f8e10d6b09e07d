"""A local mock of the Hugging Face Hub that serves directories to the real huggingface_hub client."""

from __future__ import annotations

import hashlib
import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from huggingface_hub import constants, file_download, hf_hub_url


@dataclass
class Link:
    """Scripts and records the transfers of weights."""

    faults: list[str] = field(default_factory=list)
    """One for each request, such as "drop N" or "stall N" after N bytes. See `send_weights` for the others."""
    starts: list[int] = field(default_factory=list)
    """The first byte of each request."""
    requests: list[tuple[str, str]] = field(default_factory=list)
    """The path and the User-Agent of every request, including those for other files."""
    refuse: Callable[[str], tuple[int, dict[str, str]] | None] = lambda kind: None
    """Given "revision", "tree" or "resolve", returns the status and headers with which to refuse any such request."""


@contextmanager
def serving(root: Path, link: Link | None = None) -> Iterator[str]:
    """Serve a hub and yield its URL. `root` holds ORG/NAME/COMMIT/FILE, and each ref's commit in ORG/NAME/refs.json."""

    link = link or Link()

    class Hub(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True  # Otherwise, a body waits 40 ms for the acknowledgment of its headers.

        def do_GET(self) -> None:
            link.requests.append((self.path, self.headers.get("User-Agent", "")))
            path = [unquote(part) for part in urlsplit(self.path).path.strip("/").split("/")]
            is_api = path[:2] == ["api", "models"]
            org, name, kind, revision, *file = [*(path[2:] if is_api else path), "", "", "", ""]
            if refusal := link.refuse(kind or "revision"):
                return self.respond(refusal[0], b"<html>Refused</html>", refusal[1])
            model = root / org / name
            if not (model / "refs.json").exists():
                return self.respond(404, b"{}", {"X-Error-Code": "RepoNotFound"})
            commit = json.loads((model / "refs.json").read_text()).get(revision or "main", revision)
            if not (model / commit).is_dir():
                return self.respond(404, b"{}", {"X-Error-Code": "RevisionNotFound"})
            paths = sorted(filter(Path.is_file, (model / commit).rglob("*")))
            files = {path.relative_to(model / commit).as_posix(): path.read_bytes() for path in paths}
            if kind == "resolve":
                if (content := files.get(file[0])) is None:
                    return self.respond(404, b"{}", {"X-Error-Code": "EntryNotFound", "X-Repo-Commit": commit})
                if self.command == "GET" and file[0].endswith(".safetensors"):
                    return self.send_weights(content)
                return self.respond(200, content, {"X-Repo-Commit": commit, "ETag": f'"{blob_id(content)}"'})
            if kind == "tree" and file[0]:
                return self.respond(404, b"{}", {"X-Error-Code": "EntryNotFound"})
            if kind == "tree":
                entries = [
                    {"type": "file", "path": name, "size": len(content), "oid": blob_id(content)}
                    | ({"lfs": describe_large_file(content)} if name.endswith(".safetensors") else {})
                    for name, content in files.items()
                    if "/" not in name or "recursive=true" in self.path
                ]
                return self.respond(200, json.dumps(entries).encode(), {})
            model_info = {"id": f"{org}/{name}", "sha": commit, "siblings": [{"rfilename": name} for name in files]}
            return self.respond(200, json.dumps(model_info).encode(), {})

        do_HEAD = do_GET

        def send_weights(self, content: bytes) -> None:
            start = int(self.headers.get("Range", "bytes=0-").removeprefix("bytes=").rstrip("-"))
            link.starts.append(start)
            content_range = {"Content-Range": f"bytes {start}-{len(content) - 1}/{len(content)}"}
            status, headers = (206, content_range) if start else (200, {})
            match link.faults.pop(0).split() if link.faults else []:
                case ["drop" | "stall" as fault, sent]:
                    self.respond(status, content[start:], headers, int(sent))
                    if fault == "stall":
                        self.rfile.read()  # Until the client gives up.
                    self.close_connection = True
                case ["status", code]:
                    self.respond(int(code), b"{}", {})
                case ["redirect"]:  # The Hub sends large files from a CDN.
                    self.respond(302, b"", {"Location": f"{self.path}?signature=1"})
                case ["gated"]:
                    self.respond(403, b"{}", {"X-Error-Code": "GatedRepo"})
                case ["portal"]:
                    self.respond(200, b"<html>Sign in</html>", {"Content-Type": "text/html"})
                case ["no", "ranges"]:
                    self.respond(200, content, {})
                case _:
                    self.respond(status, content[start:], headers)

        def respond(self, status: int, body: bytes, headers: dict[str, str], sent_bytes: int | None = None) -> None:
            self.send_response_only(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(body[:sent_bytes])

        def log_message(self, format: str, *args: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Hub)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def use_hub(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Point the client at the hub at `url`."""
    template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, url)
    assert template.startswith(url)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
    # Old clients import the template by name.
    monkeypatch.setattr(file_download, "HUGGINGFACE_CO_URL_TEMPLATE", template, raising=False)
    monkeypatch.setattr(constants, "ENDPOINT", url)
    assert hf_hub_url("org/name", "file").startswith(url)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    # The environment's timeout is meant for another hub, and httpcore2 2.19 overflows on one of over 24 days.
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", constants.DEFAULT_ETAG_TIMEOUT)


def describe_large_file(content: bytes) -> dict[str, object]:
    return {"oid": hashlib.sha256(content).hexdigest(), "size": len(content), "pointerSize": 130}


def blob_id(content: bytes) -> str:
    """Return the hub's ID for a file's content."""
    return hashlib.sha1(content).hexdigest()

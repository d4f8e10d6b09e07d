"""A fake S3 server on loopback that enforces keys, regions and permissions with the real service's terse errors.

It also stands in for Google Cloud Storage, which uses the same error format.
"""

from __future__ import annotations

import json
import os
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

BUCKET = "bucket"
PAGE_OBJECTS = 1000
KEY_ID = "AKIDEVICE"
EVERYTHING = frozenset({"GetObject", "PutObject", "DeleteObject", "ListBucket"})
OBJECTS_ONLY = EVERYTHING - {"ListBucket"}


class Refusal(NamedTuple):
    """An error response that the server sends for every request."""

    status: int
    code: str
    message: str = "no"


class S3:
    """One bucket. A test may change its plain attributes at any time."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.held: dict[str, bytes] = {}
        self.rights = EVERYTHING
        self.lists_by_prefix = False
        """Whether the list permission is scoped to a prefix, so that it does not apply to object requests."""
        self.key_ids = {KEY_ID}
        self.is_google = False
        self.region = "us-east-1"
        self.refuses: Refusal | None = None
        self.calls: list[tuple[str, str]] = []
        """Method and object of each signed request."""
        self.tokens: set[str | None] = set()
        """The session token of each request, or None."""
        self.version = "null"
        self.parts: list[tuple[int, bytes]] = []
        self.failing_parts: set[int] = set()
        """The numbers of the parts that fail once."""

    def names(self, prefix: str = "") -> list[str]:
        """Return the names of the objects under `prefix`."""
        return sorted(name for name in self.held if name.startswith(prefix))

    def google_environment(self) -> dict[str, str]:
        """Return the environment for Google's protocol, with a service account that needs no OAuth token."""
        account = {"client_email": "", "private_key": "", "private_key_id": ""}
        self.is_google = True
        return {"GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps({**account, "gcs_base_url": self.url, "disable_oauth": True})}

    def environment(self, directory: Path) -> dict[str, str]:
        """Return an environment that points only at this server, without profiles or a metadata service."""
        return {
            **dict.fromkeys((name for name in os.environ if name.startswith("AWS_")), ""),
            "AWS_ENDPOINT_URL": self.url,
            "AWS_ACCESS_KEY_ID": KEY_ID,
            "AWS_SECRET_ACCESS_KEY": "secret",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": str(directory / "config"),
            "AWS_SHARED_CREDENTIALS_FILE": str(directory / "credentials"),
        }


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _Server

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log."""

    def _respond(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), "ETag": '"1"', **headers}.items():
            self.send_header(name.replace("_", "-"), value)
        if status < 300:
            self.send_header("Last-Modified", "Mon, 01 Jan 2024 00:00:00 GMT")
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def _refuse(self, status: int, code: str, message: str, **headers: str) -> None:
        error = f"<Error><Code>{code}</Code><Message>{escape(message)}</Message><RequestId>1</RequestId></Error>"
        self._respond(status, f'<?xml version="1.0" encoding="UTF-8"?>\n{error}'.encode(), **headers)

    def _deny(self) -> None:
        self._refuse(403, "AccessDenied", "Access Denied")

    def _serve(self) -> None:
        s3 = self.server.s3
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        split = urlsplit(self.path)
        _, bucket, *rest = unquote(split.path).split("/", 2)
        name, query = "".join(rest), parse_qs(split.query, keep_blank_values=True)
        signed = re.search(r"Credential=([^/]+)/\d+/([^/]+)/s3", self.headers.get("Authorization", ""))
        if signed is None and not s3.is_google:  # Anonymous requests may look up a bucket's region.
            return self._refuse(403, "AccessDenied", "Access Denied", x_amz_bucket_region=s3.region)
        s3.calls.append((self.command, name or split.query))
        s3.tokens.add(self.headers.get("x-amz-security-token"))
        if s3.refuses is not None:
            return self._refuse(*s3.refuses)
        if signed is not None and signed[1] not in s3.key_ids:
            return self._refuse(403, "InvalidAccessKeyId", "The AWS Access Key Id you provided does not exist.")
        if bucket != BUCKET:
            return self._refuse(404, "NoSuchBucket", "The specified bucket does not exist")
        if signed is not None and signed[2] != s3.region:
            return self._refuse(301, "PermanentRedirect", "Use another endpoint.", x_amz_bucket_region=s3.region)
        if "list-type" in query and not name:
            return self._list(query.get("prefix", [""])[0], int(query.get("continuation-token", [0])[0]))
        if "uploads" in query or "uploadId" in query:
            return self._multipart(name, query, body)
        if self.command == "PUT":
            return self._put(name, body)
        if self.command == "POST":
            return self._delete(re.findall("<Key>(.*?)</Key>", body.decode()))
        if self.command == "DELETE":
            return self._delete([name])
        return self._get(name)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _serve

    def _get(self, name: str) -> None:
        s3 = self.server.s3
        may_list = "ListBucket" in s3.rights and not s3.lists_by_prefix
        if "GetObject" not in s3.rights or (name not in s3.held and not may_list):
            return self._deny()
        if name not in s3.held:
            return self._refuse(404, "NoSuchKey", "The specified key does not exist.")
        data = s3.held[name]
        if (byte_range := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))) is None:
            return self._respond(200, data)
        start, end = int(byte_range[1]), min(int(byte_range[2] or len(data)) + 1, len(data))
        return self._respond(206, data[start:end], Content_Range=f"bytes {start}-{end - 1}/{len(data)}")

    def _put(self, name: str, body: bytes) -> None:
        if "PutObject" not in self.server.s3.rights:
            return self._deny()
        self.server.s3.held[name] = body
        return self._respond(200, x_amz_version_id=self.server.s3.version)

    def _multipart(self, name: str, query: dict[str, list[str]], body: bytes) -> None:
        s3 = self.server.s3
        if "partNumber" in query:
            s3.parts.append((number := int(query["partNumber"][0]), body))
            if number in s3.failing_parts:
                s3.failing_parts.remove(number)
                return self._refuse(500, "InternalError", "Try again.")
        elif "uploadId" in query:
            s3.held[name] = b"".join(part for _, part in sorted(dict(s3.parts).items()))
        return self._respond(200, b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>")

    def _delete(self, names: list[str]) -> None:
        """Respond with 200 and a separate result for each object."""
        may_delete = "DeleteObject" in self.server.s3.rights
        entries = ""
        for name in names:
            if may_delete:
                self.server.s3.held.pop(name, None)
                entries += f"<Deleted><Key>{name}</Key></Deleted>"
            else:
                entries += f"<Error><Key>{name}</Key><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"
        self._respond(200, f"<DeleteResult>{entries}</DeleteResult>".encode())

    def _list(self, prefix: str, start: int) -> None:
        s3 = self.server.s3
        if "ListBucket" not in s3.rights:
            return self._deny()
        names, end = s3.names(prefix), start + PAGE_OBJECTS
        entries = "".join(
            f"<Contents><Key>{escape(name)}</Key><LastModified>2024-01-01T00:00:00.000Z</LastModified>"
            f"<ETag>&quot;1&quot;</ETag><Size>{len(s3.held[name])}</Size></Contents>"
            for name in names[start:end]
        )
        if end < len(names):
            entries += f"<NextContinuationToken>{end}</NextContinuationToken>"
        is_truncated = json.dumps(end < len(names))
        return self._respond(
            200, f"<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>{entries}</ListBucketResult>".encode()
        )


class _Server(ThreadingHTTPServer):
    daemon_threads = True
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.s3 = S3(f"http://127.0.0.1:{self.server_port}")


@contextmanager
def serving_s3() -> Iterator[S3]:
    """Run the server on a free port until the context exits."""
    server = _Server()
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield server.s3
    finally:
        server.shutdown()
        thread.join()
        server.server_close()

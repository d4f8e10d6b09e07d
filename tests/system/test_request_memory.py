"""A node whose memory the kernel caps at 512 MiB survives concurrent large requests on every route with a body."""

from __future__ import annotations

import base64
import http.client
import io
import json
import re
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import numpy as np
import pytest
from edgecache.protocol import payload as payloads
from edgecache.protocol.http import UNBOUND_BATCH
from edgecache.protocol.keys import EncoderIdentity, SearchableKey
from edgecache.protocol.listing import join_frames

from tests.system.nodes import MODELLED, NODE, Nodes, RunningNode

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and Linux's RLIMIT_DATA")

MIB = 1 << 20
CAP_BYTES = 512 * MIB
CAPPED_NODE = f"import resource; resource.setrlimit(resource.RLIMIT_DATA, ({CAP_BYTES}, {CAP_BYTES})); {NODE}"
PHOTO_BYTES = 4000 * 3000 * 3
ENCODE, PUT = "POST /v1/features", "PUT /v1/features/{digest}?encoder=upload&version=1"
BATCH, INVALIDATE = "POST /v1/features:batchGet?encoder=stored&version=1", "POST /v1/invalidations"
BATCH_PUT = "POST /v1/features:batchPut?encoder=upload&version=1"
BATCH_HEAD, BATCH_DELETE = BATCH.replace("Get", "Head"), BATCH.replace("Get", "Delete")
IMPORT = "POST /v1/entries?exported=1&overwrite=true"
EMBED = "POST /v1/embeddings"
LABEL = "POST /v1/features/{digest}/labels?encoder=stored&version=1"
STATE = "PUT /v1/states/{digest}"
STORED = [f"{number:064x}" for number in range(256)]


def npy(tokens: int, dtype: str = "f4", order: Any = "C") -> bytes:
    file = io.BytesIO()
    np.save(file, np.random.default_rng(0).random((tokens, 1024), np.float32).astype(dtype, order))
    return file.getvalue()


def exported(tokens: int) -> bytes:
    key = SearchableKey(bytes(32), EncoderIdentity.declared("upload", "1"))
    return join_frames([payloads.encode(np.load(io.BytesIO(npy(tokens))), key, exact=True).data])


def data_url(data: bytes, prefix: bytes = b"data:image/bmp;base64,") -> bytes:
    return b'{"input": "%b%b"}' % (prefix, data)


# The route, the body, and the expected status unless the node is busy.
LOADS: dict[str, tuple[str, Callable[[], bytes], int]] = {
    "photo": (ENCODE, lambda: bytes(PHOTO_BYTES), 200),
    "chunked photo": (ENCODE, lambda: bytes(PHOTO_BYTES), 200),
    "oversized query": ("POST /v1/similar", lambda: bytes(48 * MIB), 413),
    "oversized photo": (ENCODE, lambda: bytes(48 * MIB), 413),
    "photo for an absent encoder": (f"{ENCODE}?encoder=stored&version=1", lambda: bytes(PHOTO_BYTES), 503),
    "tensor": (PUT, lambda: npy(10_000), 201),
    "exact transposed tensor": (f"{PUT}&exact=true", lambda: npy(10_000, ">f4", "F"), 201),
    "truncated tensor": (PUT, lambda: npy(10_000)[:-9], 422),
    "data URL": (EMBED, lambda: data_url(base64.b64encode(bytes(30 * MIB))), 200),
    "data URL with spaces": (EMBED, lambda: data_url(b"AA " * 12 * MIB), 200),
    "percent-encoded data URL": (EMBED, lambda: data_url(b"%00" * 12 * MIB, b"data:,"), 200),
    "wide characters": (EMBED, lambda: data_url(b"A" * 40 * MIB + "😀".encode()), 413),
    "nested lists": (EMBED, lambda: b'{"input": [%b[]]}' % (b"[]," * 12 * MIB), 413),
    "batch from disk": (BATCH, lambda: json.dumps({"digests": STORED[::8]}).encode(), 200),
    "oversized batch from disk": (BATCH, lambda: json.dumps({"digests": STORED}).encode(), 413),
    "oversized batch request": (BATCH, lambda: bytes(PHOTO_BYTES), 413),
    "batch of checks": (BATCH_HEAD, lambda: json.dumps({"digests": STORED}).encode(), 200),
    "oversized batch of checks": (BATCH_HEAD, lambda: bytes(PHOTO_BYTES), 413),
    "oversized batch of deletes": (BATCH_DELETE, lambda: bytes(PHOTO_BYTES), 413),
    "oversized batch of puts": (BATCH_PUT, lambda: bytes(PHOTO_BYTES), 413),
    "import": (IMPORT, lambda: exported(8_000), 200),
    "oversized import": (IMPORT, lambda: bytes(48 * MIB), 413),
    "state": (STATE, lambda: bytes(36 * MIB), 204),
    "oversized label": (LABEL, lambda: bytes(PHOTO_BYTES), 413),
    "label": (LABEL, lambda: json.dumps({"name": "x" * 1024}).encode(), 204),
    "oversized batch of labels": (BATCH.replace("Get", "Label"), lambda: bytes(PHOTO_BYTES), 413),
    "oversized report of an origin": ("POST /v1/origins", lambda: bytes(PHOTO_BYTES), 413),
    "oversized report of reuse": ("POST /v1/stats/reused", lambda: bytes(PHOTO_BYTES), 413),
    "oversized invalidation": (INVALIDATE, lambda: bytes(PHOTO_BYTES), 413),
    "invalidation": (INVALIDATE, lambda: json.dumps({"digests": ["f" * 64]}).encode().ljust(256 * 1024), 200),
}
QUICK_LOADS = [load for load in LOADS if load not in ("percent-encoded data URL", "exact transposed tensor")]


@pytest.fixture(scope="module")
def capped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningNode]:
    """A node with a full memory tier of the default size for its cap, and as much again on disk."""
    nodes = Nodes(tmp_path_factory.mktemp("capped"))
    try:
        node = nodes.start(*MODELLED, "--memory", "128MiB", "--disk", "2GiB", program=CAPPED_NODE)
        body = npy(256)
        for digest in STORED:
            path = f"/v1/features/{digest}?encoder=stored&version=1&exact=true&durable={digest.endswith('f')}"
            assert node.request("PUT", path.lower(), body).status == 201
        yield node
    finally:
        nodes.kill_all()


def send_concurrently(node: RunningNode, route: str, body: bytes, clients: int, label: str) -> set[int]:
    """Send `body` from all `clients`, check the node's peak memory and return the statuses."""
    method, path = route.split()

    def send(number: int) -> int:
        parts: Any = [body, f"{label} {clients} {number}".encode()] if route.partition("?")[0] == ENCODE else [body]
        headers = {} if "chunked" in label else {"Content-Length": str(sum(map(len, parts)))}
        headers |= {"Content-Type": UNBOUND_BATCH} if route == BATCH_PUT else {}
        with closing(http.client.HTTPConnection(urlsplit(node.url).netloc, timeout=30)) as connection:
            # aiohttp discards a refused body for only 10 s, which may be too short on a busy machine.
            with suppress(BrokenPipeError, ConnectionResetError):
                connection.request(method, path.format(digest=f"{number:064x}"), parts, headers)
            response = connection.getresponse()
            response.read()
            return response.status

    process = Path(f"/proc/{node.process.pid}")
    (process / "clear_refs").write_text("5")  # Resets the peak.
    with ThreadPoolExecutor(clients) as pool:
        statuses = set(pool.map(send, range(clients)))
    # The cap does not cover the memory tier's shared pages, but the resident size does.
    peak_bytes = 1024 * int(re.findall(r"VmHWM:\s*(\d+)", (process / "status").read_text())[0])
    print(f"{clients} × {label}: {statuses}, peak {peak_bytes // MIB} MiB")
    assert peak_bytes < CAP_BYTES
    assert "Traceback" not in node.log.read_text()
    return statuses


@pytest.mark.parametrize(
    ("load", "clients"),
    [*((load, 3) for load in QUICK_LOADS), *(pytest.param(load, 24, marks=pytest.mark.soak) for load in LOADS)],
)
def test_large_requests_stay_within_the_cap(capped: RunningNode, load: str, clients: int) -> None:
    route, make_body, status = LOADS[load]
    assert send_concurrently(capped, route, make_body(), clients, load) - {429} == {status}


@pytest.mark.soak
def test_hundreds_of_waiting_uploads_stay_within_the_cap(capped: RunningNode) -> None:
    assert send_concurrently(capped, ENCODE, bytes(2 * MIB), 500, "frame") - {429, 503} == {200}


def test_every_route_with_a_body_is_covered(capped: RunningNode) -> None:
    paths = capped.get("/openapi.json").json()["paths"]
    routes = {f"{method.upper()} {path}" for path in paths for method in paths[path] if method in ("post", "put")}
    assert routes == {route.partition("?")[0] for route, _, _ in LOADS.values()}

"""Measures how long the largest requests stall a node's other clients: `python -m benchmarks.node.request_stalls`.

A second client repeats a hit. A stall is the most CPU time that the node's process spent during one of those hits, so
it depends little on the machine's load. The encoder has its own process, and is a stand-in here. This needs Linux.
"""

from __future__ import annotations

import base64
import io
import json
import os
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import NamedTuple

import numpy as np
from edgecache.protocol.keys import digest_of
from PIL import Image

from tests.system.nodes import MODELLED, Nodes, RunningNode

MB = 1_000_000
HIT_INTERVAL_S = 0.002
HIT_PATH = f"/v1/features/{64 * 'f'}?encoder=hit&version=1"


class Request(NamedTuple):
    method: str
    path: str
    body: bytes | None = None


def post_json(path: str, **fields: object) -> Request:
    return Request("POST", path, json.dumps(fields).encode())


def embed(*inputs: str) -> Request:
    return post_json("/v1/embeddings", input=inputs)


def make_tensor(tokens: int) -> bytes:
    file = io.BytesIO()
    np.save(file, np.random.default_rng(0).random((tokens, 1024), np.float32))
    return file.getvalue()


def make_data_urls() -> list[str]:
    return ["data:image/jpeg;base64," + base64.b64encode(os.urandom(14 * MB)).decode() for _ in range(3)]


def send(node: RunningNode, request: Request) -> None:
    response = node.request(*request)
    if response.status >= 300:
        raise RuntimeError(f"{request.path}: {response.body[:300]!r}")


def store(node: RunningNode, encoder: str, count: int, tokens: int) -> list[str]:
    """Put `count` exact tensors, and return their digests."""
    digests = [digest_of(f"{encoder} {number}".encode()).hex() for number in range(count)]
    tensor = make_tensor(tokens)
    for digest in digests:
        send(node, Request("PUT", f"/v1/features/{digest}?encoder={encoder}&version=1&exact=true", tensor))
    return digests


def prepare_loads(node: RunningNode) -> Iterator[tuple[str, list[Request]]]:
    """Yield the name and the concurrent requests of each load, after storing what it reads."""
    yield "Embeddings of a 60 MB text, 80 characters per line", [embed((79 * "a" + "\n") * (60 * MB // 81))]
    yield "The same with 6 characters per line", [embed("abcde\n" * (60 * MB // 7))]
    yield "The same with only quotes, beside an accented letter", [embed('"' * (30 * MB), "é")]
    yield "Embeddings of three 14 MB images", [embed(*make_data_urls())]
    yield "The same beside an accented letter", [embed(*make_data_urls(), "é")]
    yield "Embeddings of a 60 MB percent-encoded image", [embed("data:,%00" + 60 * MB * "a")]
    small = store(node, "small", 2048, 1)
    yield "Embeddings of 2,048 digests", [post_json("/v1/embeddings", input=small, model="small")]
    yield "A search with `k=1000`", [Request("GET", f"/v1/features/{small[0]}/similar?encoder=small&k=1000")]
    yield "Deleting 1,024 images", [post_json("/v1/invalidations", digests=small[:1024])]
    yield "A put of 164 MB", [Request("PUT", f"/v1/features/{small[0]}?encoder=huge&version=1", make_tensor(40_000))]
    jpeg = io.BytesIO()
    Image.effect_noise((2048, 1536), 40).resize((16_384, 12_288)).save(jpeg, "JPEG")
    yield "Six 200-megapixel JPEGs", [Request("POST", "/v1/features", jpeg.getvalue() + bytes(pad)) for pad in range(6)]
    large = store(node, "large", 384, 257)
    yield "A batch of 404 MB", [post_json("/v1/features:batchGet?encoder=large", digests=large)]


def measure_stall_s(node: RunningNode, requests: list[Request]) -> float:
    clock = (~node.process.pid << 3) | 2  # This is what clock_getcpuclockid(3) returns.
    longest_s = 0.0
    with ThreadPoolExecutor(len(requests)) as pool:
        sent = [pool.submit(send, node, request) for request in requests]
        while wait(sent, HIT_INTERVAL_S).not_done:
            started_s = time.clock_gettime(clock)
            send(node, Request("GET", HIT_PATH))
            longest_s = max(longest_s, time.clock_gettime(clock) - started_s)
    for each in sent:
        each.result()
    return longest_s


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        nodes = Nodes(Path(directory))
        try:
            node = nodes.start(*MODELLED, "--memory", "1GiB", "--disk", "2GiB", "--no-mdns")
            node.until_loaded()
            send(node, Request("PUT", HIT_PATH, make_tensor(1)))
            print("| Request | Longest stall |\n|---|---:|")
            for name, requests in prepare_loads(node):
                print(f"| {name} | {measure_stall_s(node, requests):.2f} s |", flush=True)
        finally:
            nodes.kill_all()


if __name__ == "__main__":
    main()

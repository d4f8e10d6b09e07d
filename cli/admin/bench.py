"""`edgecache bench`: measures a node's latency for each tier.

1. Encode new images (encoder).
2. Get them by digest (memory or disk).
3. Encode other images on another member and get them here (peer, unless they were replicated to this node).
4. Delete all of them.

Requests are sent one at a time through the Python client, which reads shared memory when it runs on the node's device.
Each latency is attributed to the tier named in the response.
"""

from __future__ import annotations

import secrets
import statistics
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from ...client.errors import NoNodeAnswers, Refused
from ...client.images.pixel_files import encode_bmp
from ...common.columns import format_columns
from ...protocol.errors import InvalidValue
from ...protocol.features import Features, Source
from ...protocol.keys import digest_of

if TYPE_CHECKING:
    from ...client.client import Client

COUNT_MAX = 10_000
SIDE = 224  # The input size of most encoders, in pixels.
HITS_PER_IMAGE = 4
ENCODING_S_MAX = 30.0  # For each node. A vision-language model can take minutes for one image.
# The output shape of a ViT-B, used for synthetic features if the node has no encoder.
SHAPE = (196, 768)
NAME, VERSION = "edgecache/bench", "1"


@dataclass(slots=True)
class Latencies:
    """Request latencies in milliseconds, grouped by tier, and the shape of the features."""

    ms: dict[str, list[float]] = field(default_factory=dict)
    shape: tuple[int, ...] = ()
    note: str = ""
    """Why a measurement is missing."""

    async def measure(self, request: Callable[[], Awaitable[Features | None]]) -> None:
        """Time one request and record its latency under the tier that served it."""
        started = time.perf_counter()
        features = await request()
        elapsed_ms = (time.perf_counter() - started) * 1000
        source = "missing" if features is None else str(features.source)
        self.ms.setdefault(source, []).append(elapsed_ms)
        if features is not None:
            self.shape = features.array.shape

    def to_dict(self) -> dict[str, Any]:
        """Return the results as a dictionary for `--json`."""
        rows = {source: _summarize(self.ms[source]) for source in (*Source, "missing") if source in self.ms}
        return {"features": list(self.shape), "answers": rows, "note": self.note}

    def format_lines(self) -> list[str]:
        """Return the results as the lines of a table."""
        rows: list[tuple[str, ...]] = [("SOURCE", "REQUESTS", "P50 MS", "P95 MS", "MEAN MS")]
        for source, row in self.to_dict()["answers"].items():
            rows.append((source, str(row["requests"]), *(f"{row[key]:.2f}" for key in ("p50_ms", "p95_ms", "mean_ms"))))
        shape = " × ".join(map(str, self.shape))
        lines = [
            *format_columns(rows),
            f"one request at a time through the Python client; features of {shape} as float32",
        ]
        return [*lines, self.note] if self.note else lines


async def bench(cache: Client, client_factory: Callable[[str], Client], count: int) -> Latencies:
    """Benchmark the node behind `cache` with up to `count` images per tier, then delete their features.

    `client_factory` creates a client for the URL of another member.

    Raises:
        InvalidValue: If `count` is out of range.
        Refused: If the node rejects a request.
        NoNodeAnswers: If the node is unreachable.
    """
    if not 2 <= count <= COUNT_MAX:
        raise InvalidValue(f"count {count}: expected 2 to {COUNT_MAX}")
    latencies = Latencies()
    created: list[bytes] = []
    try:
        await _measure(cache, client_factory, count, latencies, created)
    finally:
        for digest in created:
            await cache.forget(digest)
    return latencies


async def _measure(
    cache: Client, client_factory: Callable[[str], Client], count: int, latencies: Latencies, created: list[bytes]
) -> None:
    """Record encoder, local and peer latencies. Append each stored digest to `created` for cleanup."""
    images = [_make_random_image() for _ in range(2 * count + 1)]
    warm_up, local_images, peer_images = images[0], images[1 : count + 1], images[count + 1 :]
    created.append(digest_of(warm_up))
    try:
        await cache.encode(warm_up)  # Load the model and open the connection.
    except Refused as refusal:
        if refusal.status != 503:
            raise
        latencies.note = f"no encoder is available ({refusal.detail}); used synthetic {SHAPE[0]} × {SHAPE[1]} features"
        await _measure_without_encoder(cache, count, latencies, created)
        return
    first = len(created)
    for image in _take_in_time(local_images):
        created.append(digest_of(image))
        await latencies.measure(lambda image=image: cache.encode(image))  # type: ignore[misc]
    await _measure_hits(cache, latencies, created[first:], HITS_PER_IMAGE)
    peer_url = await _find_peer_url(cache)
    if peer_url is None:
        latencies.note = "peer latency was not measured: no other member is reachable over HTTP"
        return
    first = len(created)
    async with client_factory(peer_url) as peer:
        for image in _take_in_time(peer_images):
            created.append(digest_of(image))
            try:
                await peer.encode(image)
            except (Refused, NoNodeAnswers) as error:
                latencies.note = f"peer latency was not measured: {error}"
                return
    await _measure_hits(cache, latencies, created[first:], 1)
    if Source.PEER not in latencies.ms:
        latencies.note = "peer latency was not measured: this node has a replica of every entry"


def _take_in_time(images: Iterable[bytes]) -> Iterator[bytes]:
    """Yield `images` until their consumer has taken `ENCODING_S_MAX`."""
    deadline = time.monotonic() + ENCODING_S_MAX
    for image in images:
        yield image
        if time.monotonic() >= deadline:
            return


async def _measure_without_encoder(cache: Client, count: int, latencies: Latencies, created: list[bytes]) -> None:
    """Store `count` synthetic entries, append their digests to `created` and time reading them back."""
    values = np.random.default_rng().standard_normal(SHAPE, dtype=np.float32)
    digests = [secrets.token_bytes(32) for _ in range(count)]
    for digest in digests:
        created.append(digest)
        await cache.put(digest, values, encoder=NAME, version=VERSION)
    for _ in range(HITS_PER_IMAGE):
        for digest in digests:
            await latencies.measure(lambda digest=digest: cache.get(digest, encoder=NAME, version=VERSION))  # type: ignore[misc]


async def _measure_hits(cache: Client, latencies: Latencies, digests: Iterable[bytes], repeats: int) -> None:
    """Get each digest `repeats` times and record the latencies."""
    for digest in digests:
        for _ in range(repeats):
            await latencies.measure(lambda digest=digest: cache.get(digest))  # type: ignore[misc]


async def _find_peer_url(cache: Client) -> str | None:
    """Return the URL of another cluster member, or None if there is none."""
    cluster, urls = await cache.members()
    own_id = cluster["node"]["id"]
    return next((url for member, url in sorted(urls.items()) if member != own_id), None)


def _make_random_image() -> bytes:
    """Return a unique BMP image of upscaled noise, which is smooth like a photograph."""
    coarse = np.random.default_rng(secrets.randbits(128)).integers(0, 256, (SIDE // 8, SIDE // 8, 3), dtype=np.uint8)
    return encode_bmp(coarse.repeat(8, axis=0).repeat(8, axis=1))


def _summarize(ms: Sequence[float]) -> dict[str, float]:
    """Return the count, median, 95th percentile and mean of the latencies."""
    p95 = statistics.quantiles(ms, n=20)[-1] if len(ms) > 1 else ms[0]
    mean = statistics.fmean(ms)
    return {"requests": len(ms), "p50_ms": statistics.median(ms), "p95_ms": p95, "mean_ms": mean}

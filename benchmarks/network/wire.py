"""Measures the size of features on the wire, and get latency with and without compression at four link speeds.

    python -m benchmarks.network.wire [--encoder SPEC] [--images DIRECTORY] [--video FILE ...]

The features come from real photographs, and from video frames if any are given (this needs PyAV: pip install av). Each
link is the loopback of a private network namespace, with 1,500-byte packets and a rate limited by `tc` (this needs
root). Both ends run in one process, so that compression and decompression do not overlap. Deltas against an earlier
frame are the ones that nodes send (`protocol/delta.py`), and only their size is measured.
"""

from __future__ import annotations

import argparse
import asyncio
import ctypes
import os
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import median, quantiles

import lz4.block
import numpy as np
import zstandard
from edgecache.common.network.base import Server
from edgecache.common.network.peer_connection import PeerConnection, dial
from edgecache.common.network.peer_protocol import PeerProtocol
from edgecache.common.network.tcp import TcpNetwork
from edgecache.encoder.spec import TINY
from edgecache.encoder.worker.worker import EncoderWorker
from edgecache.protocol import delta, messages, payload
from edgecache.protocol.compression import LEVEL
from edgecache.protocol.connection import Event, RequestReceived
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.protocol.payload import Codec, Payload
from edgecache.protocol.quantization import quantize
from numpy.typing import NDArray

from benchmarks.support.features import ENCODER
from benchmarks.support.images import BUNDLED, Pixels, photographs, png
from benchmarks.support.report import Table, seconds

CLONE_NEWNET = 0x40000000  # linux/sched.h
MBITS = (10, 100, 300, 1000)
GETS, WARM = 100, 20
# Frames are encoded in bursts: a first frame, and the frames at these distances after it.
BURSTS, GAPS = 4, (1, 5, 30)

Features = NDArray[np.float32]  # (tokens, dim)


async def measure(spec: str, images: Path, videos: Sequence[Path]) -> list[Table]:
    """Return the size and latency tables for one encoder."""
    encoder = EncoderWorker(spec)
    try:
        arrays = [await encoder.encode(png(pixels)) for pixels in photographs(images)[::3]]
        sets = {f"{len(arrays)} photographs": (arrays, dict[int, list[tuple[Features, Features]]]())}
        for video in videos:
            frames = {at: await encoder.encode(png(pixels)) for at, pixels in _frames(video).items()}
            pairs = {
                gap: [(frames[at], frames[at + gap]) for at in sorted(frames) if at + gap in frames] for gap in GAPS
            }
            sets[video.stem] = (list(frames.values()), pairs)
    finally:
        await encoder.close()
    shape = " × ".join(map(str, arrays[0].shape))
    title = f"{spec if '/' not in spec[3:] else Path(spec).name}, {shape}"
    return [_sizes(title, sets), await _times(title, arrays)]


# -- bytes --------------------------------------------------------------------------------------------------------


def _sizes(
    title: str, sets: Mapping[str, tuple[list[Features], Mapping[int, list[tuple[Features, Features]]]]]
) -> Table:
    rows = []
    for name, (arrays, pairs) in sets.items():
        bodies = [_body(array) for array in arrays]
        shares = [_share(bodies, arrays, size) for size in (len, _lz4, _zstd)]
        shares += [_share_of([_delta_bytes(*pair) for pair in pairs[gap]], bodies, arrays) for gap in GAPS if pairs]
        rows.append((name, *shares, *[""] * (3 + len(GAPS) - len(shares))))
    gap = [f"as the difference to {gap} frame{'s' * (gap > 1)} before" for gap in GAPS]
    return Table(f"{title}: bytes of float32's, median", ("features", "INT8", "lz4", "zstd", *gap), rows)


def _share(bodies: Sequence[bytes], arrays: Sequence[Features], size: Callable[[bytes], int]) -> str:
    return _share_of([size(body) for body in bodies], bodies, arrays)


def _share_of(sizes: Sequence[int], bodies: Sequence[bytes], arrays: Sequence[Features]) -> str:
    """Format the median size as a fraction of float32's, and as a ratio to INT8's."""
    median_bytes = median(sizes)
    return f"{median_bytes / arrays[0].nbytes:.1%} ({len(bodies[0]) / median_bytes:.2f} ×)"


def _body(array: Features) -> bytes:
    quantized = quantize(array)
    return quantized.scales.tobytes() + quantized.codes.tobytes()


def _delta_bytes(base: Features, array: Features) -> int:
    """Return the body bytes sent to a node that has `base`: a delta, or the full body if a delta saves little."""
    before, now = (
        payload.encode(item, FeatureKey(digest_of(bytes([number])), ENCODER), codec=Codec.INT8)
        for number, item in enumerate((base, array))
    )
    difference = delta.encode_delta(before, now)
    return len(difference) - now.body_offset if difference is not None else _zstd(_body(array))


def _lz4(body: bytes) -> int:
    return len(lz4.block.compress(body, store_size=False))


def _zstd(body: bytes) -> int:
    return len(zstandard.ZstdCompressor(level=LEVEL).compress(body))


# -- time ---------------------------------------------------------------------------------------------------------


async def _times(title: str, arrays: Sequence[Features]) -> Table:
    payloads = {
        item.key.packed: item
        for at, array in enumerate(arrays)
        if (item := payload.encode(array, FeatureKey(digest_of(b"%d" % at), ENCODER), codec=Codec.INT8))
    }
    rows = []
    _enter_network_namespace()
    for mbits in MBITS:
        _limit_rate(mbits)
        plain, compressed = (
            await _Link.open(payloads, capabilities=0),
            await _Link.open(payloads, capabilities=messages.ZSTD),
        )
        for number in range(WARM + GETS):
            for link in (plain, compressed):
                await link.get(list(payloads)[number % len(payloads)])
        share = sum(compressed.were_compressed[WARM:]) / GETS
        rows.append(
            (
                f"{mbits:,} Mbit/s", seconds(arrays[0].nbytes * 8 / mbits / 1e6), seconds(plain.latency_s),
                seconds(compressed.latency_s), f"{plain.latency_s / compressed.latency_s:.2f} ×", f"{share:.0%}",
            )
        )  # fmt: skip
        plain.close()
        compressed.close()
    headings = ("link", "float32, its bytes alone", "INT8 as it is", "coded where it pays", "gain", "coded")
    return Table(f"{title}: a get of one feature, one at a time, lower quartile of {GETS}", headings, rows)


class _Link:
    """A connection and the server at its other end."""

    def __init__(self, payloads: Mapping[bytes, Payload], capabilities: int) -> None:
        self.link: PeerConnection
        self.were_compressed: list[bool] = []
        self._payloads = payloads
        self._capabilities = capabilities
        self._latencies_s: list[float] = []
        self._server_protocol: PeerProtocol
        self._server: Server

    @classmethod
    async def open(cls, payloads: Mapping[bytes, Payload], capabilities: int) -> _Link:
        """Start a server and connect to it."""
        self = cls(payloads, capabilities)
        self._server = await TcpNetwork().listen(self._accept, ("127.0.0.1", 0))
        self.link = await dial(TcpNetwork(), self._hello(), self._server.address)
        return self

    async def get(self, key: bytes) -> None:
        """Request one payload and verify it."""
        sent = self._sent_bytes
        started = time.perf_counter()
        result = await self.link.request(messages.Get(key), 60.0)
        self._latencies_s.append(time.perf_counter() - started)
        assert result is not None
        assert result.blob == self._payloads[key].data
        self.were_compressed.append(self._sent_bytes - sent < self._payloads[key].nbytes)

    @property
    def latency_s(self) -> float:
        """The lower quartile, which is robust to other load on the machine."""
        return quantiles(self._latencies_s[WARM:], n=4)[0]

    @property
    def _sent_bytes(self) -> int:
        lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
        return int(next(line for line in lines if line.strip().startswith("lo:")).split()[9])

    def _accept(self) -> PeerProtocol:
        self._server_protocol = PeerProtocol(
            self._hello(), is_dialer=False, on_event=self._respond, on_lost=lambda *_: None
        )
        return self._server_protocol

    def _respond(self, protocol: PeerProtocol, event: Event) -> None:
        if isinstance(event, RequestReceived) and isinstance(event.request, messages.Get):
            found = self._payloads[event.request.key]
            protocol.connection.send_response(event.stream, messages.Found(), (found.data,), found.nbytes)

    def _hello(self) -> messages.Hello:
        identity = ("0" * 32, "b" * 32, "n")
        return messages.Hello(messages.PROTOCOL_VERSION, "bench", *identity, "", 0, "", 0, 0, self._capabilities)

    def close(self) -> None:
        """Close the connection and the server."""
        self.link.protocol.close()
        self._server.close()


def _enter_network_namespace() -> None:
    """Move this process into an isolated network namespace whose loopback has an Ethernet MTU."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise SystemExit(f"a network namespace of its own: {os.strerror(ctypes.get_errno())} (needs root, on Linux)")
    subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1500", "gso_max_segs", "1"], check=True)


def _limit_rate(mbits: int) -> None:
    bucket = ["rate", f"{mbits}mbit", "burst", "32kb" if mbits > 300 else "4kb", "latency", "2s"]
    subprocess.run(["tc", "qdisc", "replace", "dev", "lo", "root", "tbf", *bucket], check=True)


# -- frames -------------------------------------------------------------------------------------------------------


def _frames(video: Path) -> dict[int, Pixels]:
    """Return bursts of frames by number: the first of each burst, and those at the distances in GAPS."""
    import av

    with av.open(str(video)) as container:
        count = container.streams.video[0].frames
        firsts = [count * burst // BURSTS for burst in range(BURSTS)]
        selected = {first + gap for first in firsts for gap in (0, *GAPS)}
        return {
            number: np.asarray(frame.to_image(), np.uint8)
            for number, frame in enumerate(container.decode(video=0))
            if number in selected
        }


def main() -> None:
    """Read the command line, measure, and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.network.wire", description=__doc__)
    parser.add_argument("--encoder", metavar="SPEC", default=TINY, help=f"whose features (default: {TINY})")
    parser.add_argument("--images", type=Path, default=BUNDLED, metavar="DIRECTORY", help="photographs")
    parser.add_argument("--video", type=Path, nargs="*", default=[], metavar="FILE", help="videos, of any format")
    options = parser.parse_args()
    for table in asyncio.run(measure(options.encoder, options.images, options.video)):
        print(table.markdown(), flush=True)


if __name__ == "__main__":
    main()

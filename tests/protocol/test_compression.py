"""Adaptive compression, bandwidth measurement and decompression limits."""

from __future__ import annotations

import struct
import tracemalloc
from collections.abc import Iterator

import numpy as np
import pytest
import zstandard
from edgecache.protocol.compression import (
    BANDWIDTH_MAX,
    COMPRESS_BYTES_MIN,
    PROBE_INTERVAL,
    RATIO_MAX,
    REPORTED_BELOW_BYTES_PER_S,
    SAMPLE_BYTES,
    SAMPLES_MIN,
    UNMEASURED_DELTAS_MAX,
    AdaptiveCompressor,
    BandwidthMeter,
    decompress,
    is_compression_worthwhile,
)
from edgecache.protocol.errors import RemoteProtocolError

MBIT = 1e6 / 8
SIZE = 100_000
NOISE = np.random.default_rng(0).integers(0, 256, SIZE, np.uint8).tobytes()
# Each byte uses six bits, roughly as in features with one outlier.
FEATURES = (np.random.default_rng(0).integers(0, 64, SIZE, np.uint8)).tobytes()


def clock(*, step_s: float) -> Iterator[float]:
    now = 0.0
    while True:
        yield now
        now += step_s


def make_compressor(bytes_per_s: float, *, duration_s: float = SIZE * 2e-9) -> AdaptiveCompressor:
    ticks = clock(step_s=duration_s)
    compressor = AdaptiveCompressor(lambda: next(ticks))
    compressor.set_bandwidth(int(bytes_per_s))
    return compressor


def compress(compressor: AdaptiveCompressor, data: bytes = FEATURES) -> bytes | None:
    return compressor.maybe_compress([data], len(data))


def test_compression_is_worthwhile_only_on_slow_links() -> None:
    """At 600 MB/s, two typical ratios pay off: 1.08 × below 190 Mbit/s and 1.48 × below 850 Mbit/s."""
    for gain, limit in ((1.08, 203), (1.48, 889)):
        assert is_compression_worthwhile((limit - 2) * MBIT, gain, 1 / 600e6)
        assert not is_compression_worthwhile((limit + 2) * MBIT, gain, 1 / 600e6)
    assert not is_compression_worthwhile(1, 1.0, 1e-9)


def test_multipart_data_round_trips() -> None:
    compressor = make_compressor(10 * MBIT)
    parts: list[bytes | memoryview] = [FEATURES[:10], FEATURES[10:70_000], memoryview(FEATURES)[70_000:]]
    compressed = compressor.maybe_compress(parts, SIZE)
    assert compressed is not None
    assert len(compressed) < 0.8 * SIZE
    assert decompress(compressed, SIZE) == FEATURES


def test_small_frames_and_unmeasured_links_are_not_compressed() -> None:
    assert compress(AdaptiveCompressor()) is None
    assert compress(make_compressor(10 * MBIT), FEATURES[: COMPRESS_BYTES_MIN - 1]) is None
    assert compress(make_compressor(10 * MBIT), FEATURES[:COMPRESS_BYTES_MIN]) is not None


def test_compression_stops_when_link_speeds_up() -> None:
    compressor = make_compressor(10 * MBIT)
    assert compress(compressor) is not None
    compressor.set_bandwidth(int(5000 * MBIT))
    assert compress(compressor) is None
    compressor.set_bandwidth(int(10 * MBIT))
    assert compress(compressor) is not None


def test_incompressible_frames_are_rarely_compressed() -> None:
    compressor = make_compressor(100 * MBIT)
    tried = 0
    for _ in range(10 * PROBE_INTERVAL):
        before = compressor.gain
        assert compress(compressor, NOISE) is None
        tried += compressor.gain != before
    assert tried < 30
    for _ in range(30 * PROBE_INTERVAL):  # Compressible features follow.
        compressed = compress(compressor)
    assert compressed is not None


def test_slow_cpu_compresses_only_on_slower_links() -> None:
    slow = make_compressor(100 * MBIT, duration_s=SIZE * 50e-9)
    compressed = [compress(slow) for _ in range(50)]
    assert compressed[0] is not None
    assert compressed[-1] is None
    slowest = make_compressor(5 * MBIT, duration_s=SIZE * 50e-9)
    assert all(compress(slowest) is not None for _ in range(50))


def test_blank_features_are_sent_uncompressed() -> None:
    assert compress(make_compressor(10 * MBIT), bytes(SIZE)) is None


# -- bandwidth measurement ------------------------------------------------------------------------------------


def test_meter_reports_initial_and_changed_bandwidth() -> None:
    meter = BandwidthMeter()
    first = [meter.record(SAMPLE_BYTES // 2, 0.0005) for _ in range(2 * SAMPLES_MIN)]
    assert first == [None] * (2 * SAMPLES_MIN - 1) + [pytest.approx(SAMPLE_BYTES / 0.001, rel=0.01)]
    assert all(meter.record(SAMPLE_BYTES, 0.001) is None for _ in range(100))
    reported = [bandwidth for _ in range(50) if (bandwidth := meter.record(SAMPLE_BYTES, 0.1)) is not None]
    assert reported == [pytest.approx(SAMPLE_BYTES / 0.1, rel=0.01)]


@pytest.mark.parametrize(("seconds", "reports"), [(1e-5, 1), (0.1, 0)], ids=["recovered", "still slow"])
def test_meter_measures_afresh_if_only_small_deltas_follow_a_slow_spell(seconds, reports):
    meter = BandwidthMeter()
    for _ in range(3 * UNMEASURED_DELTAS_MAX):
        meter.record(SAMPLE_BYTES, 0.1)
        meter.record_delta_request()
    assert meter.bandwidth == SAMPLE_BYTES / 0.1
    for _ in range(UNMEASURED_DELTAS_MAX):
        meter.record_delta_request()
    assert meter.bandwidth is None
    assert sum(meter.record(SAMPLE_BYTES, seconds) is not None for _ in range(SAMPLES_MIN)) == reports
    assert meter.bandwidth == SAMPLE_BYTES / seconds


def test_meter_ignores_event_loop_stalls() -> None:
    meter = BandwidthMeter()
    for at in range(100):
        assert meter.record(SAMPLE_BYTES, 0.5 if at % 3 == 2 else 1e-5) is None


def test_a_fast_link_is_reported_only_if_it_was_slow() -> None:
    meter = BandwidthMeter()
    assert all(meter.record(SAMPLE_BYTES, 0.0) is None for _ in range(10))
    slow = BandwidthMeter()
    assert [slow.record(SAMPLE_BYTES, 0.1) for _ in range(SAMPLES_MIN)][-1] is not None
    reported = [bandwidth for _ in range(100) if (bandwidth := slow.record(SAMPLE_BYTES, 0.0)) is not None]
    assert reported
    assert REPORTED_BELOW_BYTES_PER_S < reported[-1] <= BANDWIDTH_MAX


# -- untrusted input ------------------------------------------------------------------------------------------


def forged(size: int, body: bytes = b"") -> bytes:
    """Return a zstd frame (RFC 8878, section 3.1.1.1) whose header declares a single segment of `size` bytes."""
    return b"\x28\xb5\x2f\xfd" + bytes([0b1110_0000]) + struct.pack("<Q", size) + body


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x28\xb5\x2f\xfd",
        b"no such thing at all",
        forged(0),
        forged(2**63),
        forged(2**64 - 1),
        forged(SIZE + 1, bytes(SIZE)),
        forged(SIZE, bytes(SIZE)),
        struct.pack("<II", 0x184D2A50, 4000) + bytes(4000),  # a skippable frame
        zstandard.ZstdCompressor(write_content_size=False).compress(FEATURES),
        zstandard.ZstdCompressor().compress(FEATURES)[:-1],
        zstandard.ZstdCompressor().compress(FEATURES) + b"\0",
        2 * zstandard.ZstdCompressor().compress(FEATURES[:1000]),
        zstandard.ZstdCompressor().compress(bytes(SIZE)),  # Within the size limit, but over the ratio limit.
        zstandard.ZstdCompressor().compress(bytes(2**26)),
    ],
    ids=range(15),
)
def test_invalid_or_oversized_data_is_rejected_before_allocation(data: bytes) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(RemoteProtocolError, match=f"{len(data)} compressed bytes (expand|cannot)"):
            decompress(data, SIZE)
        assert tracemalloc.get_traced_memory()[1] < 2 * SIZE
    finally:
        tracemalloc.stop()


def test_a_window_larger_than_any_frame_is_refused() -> None:
    head = b"\x28\xb5\x2f\xfd" + bytes([0b1000_0000, (31 - 10) << 3]) + struct.pack("<I", SIZE)  # A 2 GiB window.
    with pytest.raises(RemoteProtocolError, match=r"compressed bytes (expand|cannot)"):
        decompress(head + bytes(SIZE // RATIO_MAX), SIZE)


def test_corrupt_data_is_rejected_or_keeps_its_size() -> None:
    compressed = bytearray(zstandard.ZstdCompressor(level=1).compress(FEATURES))
    rng = np.random.default_rng(1)
    for _ in range(300):
        damaged = bytearray(compressed)
        damaged[rng.integers(len(compressed))] ^= 1 << int(rng.integers(8))
        try:
            assert len(decompress(damaged, SIZE)) <= SIZE
        except RemoteProtocolError:
            continue

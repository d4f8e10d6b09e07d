"""Generates tiny video files for tests."""

from __future__ import annotations

from collections.abc import Iterable
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
from edgecache.client.images.pixel_files import iter_bmp_chunks, pack_bmp_rows

RNG = np.random.default_rng(5)
CORRIDOR, STREET = (np.kron(RNG.integers(0, 255, (6, 8, 3)), np.ones((20, 20, 1))).astype(np.uint8) for _ in range(2))


def bmp(pixels: Any) -> bytes:
    """Return the BMP file that a client would send for `pixels`."""
    height, width = pixels.shape[:2]
    return b"".join(iter_bmp_chunks(width, height, lambda start, end: pack_bmp_rows(pixels[start:end])))


def film(
    path: Path | str,
    scenes: Iterable[Any],
    fps: int = 10,
    *,
    codec: str = "mpeg4",
    pixels: str = "yuv420p",
    times: Iterable[int] | None = None,
    waits_s: int = 0,
    **options: str,
) -> Path:
    """Write a video with one frame for each of `scenes`. `times` is measured in frames.

    With `waits_s`, `path` is an rtmp:// address, and the video is served to a client that connects in that time.
    """
    import av

    served: Any = {"format": "flv", "options": {"timeout": str(waits_s)}} if waits_s else {}
    with av.open(str(path), "w", **served) as container:
        stream = container.add_stream(codec, rate=fps, options=options)
        encoder = stream.codec_context
        encoder.pix_fmt = pixels
        for number, scene in zip(times or range(10**6), scenes, strict=False):
            if not encoder.is_open:
                encoder.height, encoder.width = scene.shape[:2]
            frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(scene), "rgb24")
            frame.pts, frame.time_base = number, Fraction(1, fps)
            container.mux(stream.encode(frame))
        container.mux(stream.encode())
    return Path(path)

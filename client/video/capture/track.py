"""Decodes the video track of a container, leaving out damaged frames."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

from ...errors import Unreadable
from .containers import import_av
from .geometry import Geometry
from .packet_decoder import PacketDecoder
from .raw_frames import VideoFrame, downscale_frame
from .sampling import Sampler, Timeline

_DEFAULT_FPS = 25.0  # For videos that do not declare a frame rate.

_log = logging.getLogger(__name__)


class VideoTrack:
    """The best video stream of an open PyAV container, to be sampled at `fps`."""

    def __init__(self, container: Any, name: str, fps: float) -> None:
        """Raises `Unreadable` if there is no video stream or its codec is unsupported."""
        self.stream = stream = container.streams.best("video")
        if stream is None:
            raise Unreadable(name, "contains no video stream")
        if stream.codec_context is None:
            raise Unreadable(name, "PyAV does not support this video codec")
        self.frame_s = 1 / float(stream.average_rate or stream.guessed_rate or _DEFAULT_FPS)
        self._name, self._fps = name, fps
        self._decoder = PacketDecoder(stream, container.format.name, fps, self.frame_s)
        self._timeline = Timeline(self.frame_s)
        self._position_s = 0.0
        self._reformatter = import_av().video.reformatter.VideoReformatter()
        self._geometry: dict[tuple[int, int, int], Geometry] = {}
        self._has_warned = False

    @property
    def is_holding_back(self) -> bool:
        """Whether the latest packet was left undecoded because the next key frame is expected soon enough."""
        return self._decoder.held_s > 0

    def read_to_end(self, packets: Iterable[Any]) -> Iterator[VideoFrame]:
        """Yield the sampled frames of a finite video, timed in seconds since its start."""
        sampler = Sampler(self._fps, self.frame_s)
        for packet in packets:
            if packet.stream is not self.stream:
                continue
            frames = self._decoder.decode(packet)
            if not packet.size and sampler.is_due(self._position_s + self._decoder.held_s):
                frames = chain(self._decoder.release(), frames)  # No further key frame will supply the last sample.
            for position_s, frame in self._locate(frames):
                if sampler.sample(position_s):
                    yield self.wrap(frame, position_s)

    def decode(self, packet: Any) -> Iterator[tuple[float, Any]]:
        """Yield the intact PyAV frames of `packet`, each with its position in seconds."""
        return self._locate(self._decoder.decode(packet))

    def _locate(self, frames: Iterable[tuple[Any, bool]]) -> Iterator[tuple[float, Any]]:
        for frame, is_intact in frames:
            self._position_s = self._timeline.advance(frame.time)
            if is_intact:
                yield self._position_s, frame
        if self._decoder.has_seen_damage and not self._has_warned:
            self._has_warned = True
            _log.warning("%s: skipping corrupt frames until the next key frame", self._name)

    def wrap(self, frame: Any, time: float) -> VideoFrame:
        """Prepare a sampled PyAV frame for comparison and encoding."""
        # Reading side data puts a frame in a reference cycle, which delays freeing it, so do that only on a change.
        layout = frame.width, frame.height, frame.rotation
        if layout not in self._geometry:
            # The container's aspect ratio takes precedence, but it describes only the initial size.
            described = self.stream.codec_context if self._geometry else self.stream
            self._geometry = {layout: Geometry.from_frame(frame, float(described.sample_aspect_ratio or 1))}
        geometry = self._geometry[layout]
        return VideoFrame(time, frame, downscale_frame(self._reformatter, frame, geometry), geometry)

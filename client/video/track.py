"""Decodes the video track of a container, leaving out damaged frames."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator
from typing import Any

from ..images.files import Unreadable
from .containers import import_av
from .damage import LossFilter
from .geometry import Geometry
from .raw_frames import VideoFrame, downscale_frame
from .sampling import Sampler, Timeline

_DEFAULT_FPS = 25.0  # For videos that do not declare a frame rate.
# With at least this many source frames per sampled frame, non-reference frames are skipped, which saves up to half of
# the decoding time. Full decoding resumes if that leaves too few frames.
_SKIP_RATIO_MIN = 4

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
        self._av = import_av()
        self._container, self._name, self._fps = container, name, fps
        self._timeline = Timeline(self.frame_s)
        self._previous_s = math.inf
        self._reformatter = self._av.video.reformatter.VideoReformatter()
        self._geometry: dict[tuple[int, int, int], Geometry] = {}
        self._is_damaged = self._has_warned = False
        codec = stream.codec_context
        self._losses = LossFilter(codec.name, codec.extradata or b"", container.format.name)
        if codec.name == "h264":
            codec.thread_count = 1  # PyAV's default, slice threading, turns off the decoder's damage detection.
        if _SKIP_RATIO_MIN * fps * self.frame_s <= 1:
            codec.skip_frame = "NONREF"

    def read_to_end(self) -> Iterator[VideoFrame]:
        """Yield the sampled frames of a finite video, timed in seconds since its start."""
        sampler = Sampler(self._fps, self.frame_s)
        for packet in self._container.demux(self.stream):
            for position_s, frame in self.decode(packet):
                if sampler.sample(position_s):
                    yield self.wrap(frame, position_s)

    def decode(self, packet: Any) -> Iterator[tuple[float, Any]]:
        """Yield the intact PyAV frames of `packet`, each with its position in seconds."""
        for frame in self._decode_unless_lost(packet):
            position_s = self._timeline.advance(frame.time)
            # Stop skipping if frames are too sparse, or if they lack timestamps and must be counted.
            if frame.time is None or position_s - self._previous_s > 1 / self._fps:
                self.stream.codec_context.skip_frame = "DEFAULT"
            self._previous_s = position_s
            # Decoders flag only the first damaged frame, but every frame predicted from it inherits the damage.
            self._is_damaged = frame.is_corrupt or (self._is_damaged and not frame.key_frame)
            if not self._is_damaged:
                yield position_s, frame
            else:
                self._warn_once()

    def _decode_unless_lost(self, packet: Any) -> list[Any]:
        """Decode `packet`. At a loss, return the frames that precede it and reset the decoder, as for a seek."""
        was_skipping, codec = self._losses.is_skipping, self.stream.codec_context
        frames: list[Any] = []
        try:
            if self._losses.accept(packet):
                frames = packet.decode()
            elif self._losses.is_skipping and not was_skipping:
                self._warn_once()
                end = self._av.Packet()
                end.time_base = packet.time_base
                try:
                    frames = codec.decode(end)
                finally:
                    codec.flush_buffers()
        except self._av.InvalidDataError:  # A live stream can start at any packet and can lose packets.
            self._is_damaged = True
        return frames

    def _warn_once(self) -> None:
        if not self._has_warned:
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

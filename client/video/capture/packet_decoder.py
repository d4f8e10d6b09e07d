"""Decodes as few packets of a video stream as sampling allows, and none that follow a loss."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .containers import import_av
from .damage import LossFilter
from .gop import GopMeter

# With at least this many source frames per sampled frame, non-reference frames are skipped, which saves up to half of
# the decoding time. Full decoding resumes if that leaves too few frames.
_SKIP_RATIO_MIN = 4
# For these, even the first group of pictures is held back. A wrong guess only decodes its key frame twice.
_CAMERA_CODECS = "h264", "hevc"


class PacketDecoder:
    """Turns PyAV packets into PyAV frames, each paired with whether it is intact.

    While key frames arrive at least as often as samples are due, only they are decoded. The packets after each one are
    held back, and decoded after all if the next key frame is late, so a change of interval loses no sample.
    """

    def __init__(self, stream: Any, demuxer: str, fps: float, frame_s: float) -> None:
        self.has_seen_damage = False
        self._av = import_av()
        self._stream, self._step_s = stream, 1 / fps
        self._codec = codec = stream.codec_context
        self._losses = LossFilter(codec.name, codec.extradata or b"", demuxer)
        is_sparse = _SKIP_RATIO_MIN * fps * frame_s <= 1
        self._gop = GopMeter(fps, frame_s, assume_short=is_sparse and codec.name in _CAMERA_CODECS)
        self._held: list[Any] = []  # If not empty, it starts with a key frame that has been delivered.
        self._has_standalone_keys = True
        self._is_repeating = self._is_damaged = False
        self._previous_s: float | None = None
        if codec.name == "h264":
            codec.thread_count = 1  # PyAV's default, slice threading, turns off the decoder's damage detection.
        if is_sparse:
            codec.skip_frame = "NONREF"

    @property
    def held_s(self) -> float:
        """The length of the intact video that has been held back since the last frame."""
        return self._gop.length_s if self._held and not self._is_damaged else 0.0

    def decode(self, packet: Any) -> Iterator[tuple[Any, bool]]:
        """Yield the frames that `packet` completes. An empty packet ends the stream."""
        was_skipping = self._losses.is_skipping
        if not self._losses.accept(packet):
            if self._losses.is_skipping and not was_skipping:  # Keep the frames that precede the loss.
                self.has_seen_damage, self._held = True, []
                yield from self._filter(self._drain())
            return
        time_s = None if packet.pts is None else float(packet.pts * packet.time_base)
        if not packet.size:
            self._held = []
        elif packet.is_keyframe:
            self._held = []
            if self._gop.restart(time_s) and self._has_standalone_keys:
                yield from self._decode_alone(packet)
                return
        else:
            self._gop.add(time_s, packet.size)
            if self._held and self._gop.is_short:
                self._held.append(packet)
                return
            yield from self.release()
        yield from self._filter(self._send(packet))

    def release(self) -> Iterator[tuple[Any, bool]]:
        """Yield the frames that have been held back."""
        held, self._held = self._held, []
        self._is_repeating |= bool(held)
        for packet in held:
            yield from self._filter(self._send(packet))

    def _decode_alone(self, key: Any) -> Iterator[tuple[Any, bool]]:
        """Yield the frame of `key` now, although a decoder that reorders frames would wait for later ones."""
        yield from self._filter(frames := self._send(key) + self._drain())
        self._is_repeating = False
        self._held, self._previous_s = [key], None
        if not self._is_damaged and not (frames and frames[-1].pict_type == self._av.video.frame.PictureType.I):
            # With intra refresh, a packet marked as a key frame only starts a picture that later packets complete.
            self._has_standalone_keys, self._held = False, []
            yield from self._filter(self._send(key))

    def _send(self, packet: Any) -> list[Any]:
        try:
            return list(self._codec.decode(packet))
        except self._av.InvalidDataError:  # A live stream can start at any packet and can lose packets.
            self._is_damaged = True
            return []

    def _drain(self) -> list[Any]:
        """Return the frames that remain in the decoder and reset it, as for a seek."""
        end = self._av.Packet()
        end.time_base = self._stream.time_base
        try:
            return self._send(end)
        finally:
            self._codec.flush_buffers()

    def _filter(self, frames: list[Any]) -> Iterator[tuple[Any, bool]]:
        """Yield `frames`, except for a key frame that `release` has decoded a second time."""
        for frame in frames:
            # Stop skipping if frames are too sparse, or if they lack timestamps and must be counted.
            if frame.time is None or (self._previous_s is not None and frame.time - self._previous_s > self._step_s):
                self._codec.skip_frame = "DEFAULT"
            self._previous_s = frame.time
            # Decoders flag only the first damaged frame, but every frame predicted from it inherits the damage.
            self._is_damaged = frame.is_corrupt or (self._is_damaged and not frame.key_frame)
            if self._is_repeating:
                self._is_repeating = not frame.key_frame
            else:
                self.has_seen_damage |= self._is_damaged
                yield frame, not self._is_damaged

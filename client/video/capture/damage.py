"""Withholds packets from the decoder between a transmission loss and the next key frame."""

from __future__ import annotations

from typing import Any

from .h264 import GapDetector

_JPEG_SCAN, _JPEG_END = b"\xff\xda", b"\xff\xd9"
# Beyond this many flagged packets in a row, the sender's continuity counter is broken rather than the link.
FLAGGED_RUN_MAX = 8


class LossFilter:
    """Finds the losses that a decoder would conceal without flagging any frame."""

    def __init__(self, codec: str, extradata: bytes, demuxer: str) -> None:
        self.is_skipping = False
        """Whether packets are being rejected until the next key frame."""
        self._is_jpeg = codec == "mjpeg"
        self._gaps = GapDetector(extradata) if codec == "h264" else None
        self._expects_jpeg_end = demuxer == "mpjpeg"
        # In MPEG-TS, FFmpeg's parser attaches the flag of a damaged packet to the packet before it.
        self._flags_early = demuxer in ("mpegts", "hls")
        self._flagged_run = 0

    def accept(self, packet: Any) -> bool:
        """Return whether the next PyAV packet should be decoded."""
        if not packet.size:  # This drains the decoder at the end of the stream.
            return True
        if self._is_jpeg:
            return self._accept_jpeg(bytes(packet))
        previous_run, self._flagged_run = self._flagged_run, self._flagged_run + 1 if packet.is_corrupt else 0
        is_flagged = 0 < (previous_run if self._flags_early else self._flagged_run) <= FLAGGED_RUN_MAX
        follows_gap = self._gaps is not None and self._gaps.advance(bytes(packet))
        self.is_skipping = is_flagged or (not packet.is_keyframe and (follows_gap or self.is_skipping))
        return not self.is_skipping

    def _accept_jpeg(self, data: bytes) -> bool:
        """Reject a truncated JPEG, unless the camera keeps omitting end markers."""
        expected, self._expects_jpeg_end = self._expects_jpeg_end, _is_complete_jpeg(data)
        return self._expects_jpeg_end or not expected


def _is_complete_jpeg(data: bytes) -> bool:
    """Return whether the last scan in the JPEG file `data` is followed by an end marker."""
    return data.rfind(_JPEG_END) > data.rfind(_JPEG_SCAN) >= 0

"""Tells a live HTTP stream from a video file."""

from __future__ import annotations

import errno
import time
from collections import deque
from collections.abc import Iterator
from typing import Any

from .containers import import_av
from .sampling import BURST_MAX_S

# A source that delivers video at less than this multiple of real time, over at least the window, is live.
_LIVE_SPEED_MAX, _WINDOW_S = 1.5, 1.0
# A camera starts a connection with the video since its last key frame, which is typically at most this long.
_BACKLOG_S = 2.0
# Muxers that cannot know the duration may write a huge one.
_DURATION_MAX_S = 7 * 86_400
_END_MARGIN_S = 2.0  # The duration includes the last frame, and sound that outlasts it.
LOOKAHEAD_PACKETS_MAX, LOOKAHEAD_BYTES_MAX = 16_384, 64 << 20


def detect_live(container: Any, stream: Any, open_s: float, *, was_live: bool) -> tuple[bool, Iterator[Any]]:
    """Return whether a web server's response is live, and all of its packets.

    Fragmented MP4 and FLV declare a duration even if they are endless, and a file may be sent without a length. In that
    case, packets are read ahead: a live stream outlasts its duration and arrives in real time, whereas a file ends or
    runs further ahead than a camera's backlog could. `open_s` is how long it took to open the container.
    """
    packets = container.demux()
    if container.duration is None:
        return True, packets
    duration_s = container.duration / 1e6 if container.duration < _DURATION_MAX_S * 1e6 else 0.0
    if container.format.name == "hls" or (container.size or 0) > 0:
        return False, packets
    if was_live:
        return True, packets
    response = _UnsizedResponse(stream, duration_s)
    packets = response.read(packets)
    if duration_s > BURST_MAX_S:
        return False, packets
    ahead: deque[Any] = deque()
    is_live, nbytes = False, 0
    window_at, window_position_s = time.monotonic(), 0.0
    connected_at = window_at - open_s
    try:
        for packet in packets:
            ahead.append(packet)
            nbytes, position_s = nbytes + packet.size, response.position_s
            if (elapsed_s := time.monotonic() - window_at) >= _WINDOW_S and packet.size:
                is_live = position_s >= duration_s and position_s - window_position_s < _LIVE_SPEED_MAX * elapsed_s
                window_at, window_position_s = window_at + elapsed_s, position_s
            is_full = position_s > BURST_MAX_S or len(ahead) >= LOOKAHEAD_PACKETS_MAX or nbytes >= LOOKAHEAD_BYTES_MAX
            if is_live or is_full:
                return is_live, _replay(ahead, packets)
    except import_av().FFmpegError:
        if not _was_live_flv(container, response.position_s, duration_s, time.monotonic() - connected_at):
            raise
        return True, _replay(ahead, packets)
    is_live = _was_live_flv(container, response.position_s, duration_s, time.monotonic() - connected_at)
    return is_live, _replay(ahead, packets)


def _was_live_flv(container: Any, length_s: float, duration_s: float, elapsed_s: float) -> bool:
    """Return whether a response that has ended after `elapsed_s` was FLV that arrived in real time.

    FFmpeg buffers 5 s or more of FLV while opening it. Those packets then come at once, and so look like a file's.
    """
    if container.format.name != "flv" or elapsed_s < _WINDOW_S:
        return False
    return duration_s < length_s < _LIVE_SPEED_MAX * elapsed_s + _BACKLOG_S


class _UnsizedResponse:
    """A response without a length, whose end FFmpeg may report as an I/O error."""

    def __init__(self, stream: Any, duration_s: float) -> None:
        self.position_s = 0.0
        self._stream, self._duration_s = stream, duration_s

    def read(self, packets: Iterator[Any]) -> Iterator[Any]:
        """Yield `packets`. A closed connection is an error only if the declared duration has not been reached."""
        av, first_s = import_av(), None
        try:
            for packet in packets:
                if (
                    packet.stream is self._stream
                    and (ticks := packet.dts if packet.pts is None else packet.pts) is not None
                ):
                    time_s = float(ticks * packet.time_base)
                    first_s = time_s if first_s is None else first_s
                    self.position_s = max(self.position_s, time_s - first_s)
                yield packet
        except av.FFmpegError as error:
            if error.errno != errno.EIO or self.position_s < self._duration_s - _END_MARGIN_S:
                raise
            end = av.Packet()
            end.stream, end.time_base = self._stream, self._stream.time_base
            yield end


def _replay(ahead: deque[Any], rest: Iterator[Any]) -> Iterator[Any]:
    while ahead:
        yield ahead.popleft()
    yield from rest

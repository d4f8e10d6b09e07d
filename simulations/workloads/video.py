"""A workload of cameras that encode a frame only when it has changed, as `edgecache watch` does."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ...client.video.frame_reuse.policy import PROMISE, AdaptiveThreshold
from .requests import HOUR_S, Requests, check_request_count, pack_ids, sample_zipf, sort_requests
from .video_trace import VideoTrace, read

# Traces from `edgecache-sim record`. Their sources are listed in docs/simulator.md.
_STILL, _MOVING = ("bottles", "road"), ("hands", "driving")


@dataclass(frozen=True)
class Video:
    """Cameras run at a fixed frame rate, and a frame that resembles an earlier one requests that frame's features.

    The client's real reuse logic makes each decision from recorded frame distances and learns a threshold per camera. A
    fraction `still` of the cameras are static and the rest move, unless `film` names a trace for all of them. Traces
    loop, and each pass counts as new footage because live frames never repeat bit for bit. If `novel` is below 1, some
    passes instead replay one of `scenes` recordings, which is shared between cameras with probability `overlap`.
    """

    frames_per_s: float = 0.5
    still: float = 0.7
    scenes: int = 60
    overlap: float = 0.5
    novel: float = 1.0
    promise: float = PROMISE
    film: str = ""

    def __post_init__(self) -> None:
        if self.film:
            read(Path(self.film))  # Report an invalid file before the run starts.

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Generate one request per frame, with a random phase for each camera."""
        check_request_count(devices * hours * HOUR_S * self.frames_per_s)
        traces = self._load_traces(devices)
        times, device_ids, images = [], [], []
        count = int(hours * HOUR_S * self.frames_per_s)
        for device, trace in enumerate(traces):
            times.append((np.arange(count) + rng.random()) / self.frames_per_s)
            device_ids.append(np.full(count, device, np.int64))
            images.append(self._frame_image_ids(trace, device, devices, count, rng))
        time, source, image = np.concatenate(times), np.concatenate(device_ids), np.concatenate(images)
        is_within = time < hours * HOUR_S
        return sort_requests(time[is_within], source[is_within], image[is_within])

    def _load_traces(self, devices: int) -> list[VideoTrace]:
        """Return the video trace for each device: the user's file, or a bundled static or moving trace."""
        if self.film:
            return [read(Path(self.film))] * devices
        still = round(self.still * devices)
        names = [_STILL[number % 2] if number < still else _MOVING[number % 2] for number in range(devices)]
        return [read(Path(__file__).with_name(f"{name}.npz")) for name in names]

    def _frame_image_ids(
        self, trace: VideoTrace, device: int, devices: int, count: int, rng: np.random.Generator
    ) -> NDArray[np.int64]:
        """Return the image ID that each of a camera's `count` frames requests."""
        limit = AdaptiveThreshold(self.promise)
        step = max(1, round(trace.fps / self.frames_per_s))
        image_ids, number = [np.zeros(0, np.int64)], 0
        while count > 0:
            source, recording, start = device, self.scenes + number, int(rng.integers(min(step, len(trace))))
            if rng.random() >= self.novel:
                source = devices if rng.random() < self.overlap else device
                recording, start = int(sample_zipf(rng, self.scenes, 0.8, 1)[0]), 0
            frames = trace.replay(range(start, len(trace), step), limit)[:count]
            image_ids.append(pack_ids(source, recording, np.array(frames, np.int64)))
            count, number = count - len(frames), number + 1
        return np.concatenate(image_ids)

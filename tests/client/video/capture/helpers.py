"""Reads frames from a camera under test."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from typing import Any

from edgecache.client.video.capture import camera
from edgecache.client.video.capture.sources import parse_source

from tests.client.video.films import CORRIDOR
from tests.client.video.web_camera import jpeg

JPEG = jpeg(CORRIDOR)


class Reader:
    """Records waits instead of sleeping."""

    latest_only = is_closed = False

    def __init__(self) -> None:
        self.waits: list[float] = []

    def wait(self, seconds: float) -> bool:
        self.waits.append(seconds)
        assert len(self.waits) < 50
        return True


def read(url: str, count: int, fps: float = 1000, reader: Any = None, **settings: Any) -> list[Any]:
    with closing(camera.Camera(replace(parse_source(url), **settings), fps, reader or Reader()).read()) as frames:
        return [next(frames) for _ in range(count)]

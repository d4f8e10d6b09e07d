"""Two cameras on two nodes survive interruptions, and a text search with SigLIP names the right camera and time."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from tests.client.video.web_camera import jpeg, web_camera
from tests.system.nodes import CLIENT, Nodes, RunningNode, edgecache

pytestmark = [pytest.mark.soak, pytest.mark.timeout(900)]

PHOTOS = Path(__file__).parents[2] / "docs/photos"
FLAGS = ("--encoder", "siglip-base", "--no-mdns", "--peer-listen", "127.0.0.1:0")


class WatchedCamera:
    """An MJPEG camera that starts switched off, and the `watch --config` process that reads it."""

    def __init__(self, name: str, node: RunningNode, directory: Path, stack: ExitStack) -> None:
        self.image: bytes | None = None
        self.is_stalled = False
        config, self.out, self.log = (directory / f"{name}.{suffix}" for suffix in ("toml", "jsonl", "log"))
        url = stack.enter_context(web_camera(lambda _: self.image and self._stream(), "multipart/x-mixed-replace"))
        config.write_text(f"[cameras.{name}]\nsource = '{url}/live'\nfps = 1")
        with self.log.open("w") as log, self.out.open("w") as out:
            command = [sys.executable, "-c", CLIENT, "watch", "--config", config, "--json", "--url", node.url]
            self.process = stack.enter_context(subprocess.Popen(command, stdout=out, stderr=log))
        stack.callback(self.process.kill)

    def _stream(self) -> Iterator[bytes]:
        while (image := self.image) is not None:
            if not self.is_stalled:
                yield b"--frame\r\nContent-Type: image/jpeg\r\nContent-Length: %d\r\n\r\n%s\r\n" % (len(image), image)
            time.sleep(0.2)

    def frames(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.out.read_text().split("\n")[:-1]]

    def show(self, photo: str) -> tuple[float, float]:
        """Send `photo` until it has features, and return the start and end of that period."""
        seen, start = {frame["digest"] for frame in self.frames()}, time.time()
        with Image.open(PHOTOS / photo) as image:
            self.image, self.is_stalled = jpeg(np.asarray(image.convert("RGB").resize((640, 360)))), False
        self.wait(lambda: any(frame["digest"] not in seen for frame in self.frames()))
        return start, time.time()

    def wait(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 300  # The first frame waits for the model's download.
        while not condition():
            assert self.process.poll() is None, self.log.read_text()
            assert time.monotonic() < deadline, self.log.read_text()
            time.sleep(0.2)


def search(node: RunningNode, text: str, *flags: str) -> list[dict[str, Any]]:
    """Return the newest label of each match."""
    result = edgecache("similar", "--text", text, "--json", *flags, url=node.url)
    assert result.returncode == 0, result.stderr
    return [match["labels"][0] for match in json.loads(result.stdout)["similar"]]


def test_search_names_the_camera_and_time_after_interruptions(nodes: Nodes, tmp_path: Path) -> None:
    first_node = nodes.start(*FLAGS)
    second_node = nodes.start(*FLAGS, "--seed", first_node.peer)
    second_node.until_members(2)
    with ExitStack() as stack:
        yard, door = (
            WatchedCamera("yard", first_node, tmp_path, stack),
            WatchedCamera("door", second_node, tmp_path, stack),
        )
        yard.wait(lambda: "trying again" in yard.log.read_text())
        yard.show("rocket.jpg")
        door.show("astronaut.jpg")

        yard.is_stalled, door.image = True, None
        yard.wait(lambda: "no frame received" in yard.log.read_text())
        expected = {"a cat": ("yard", *yard.show("chelsea.png")), "a cup of coffee": ("door", *door.show("coffee.jpg"))}
        yard.show("hubble_deep_field.jpg")

        door.wait(lambda: len(search(first_node, "a cat", "--since", "1h")) == 5)  # Labels are sent in the background.
        for node in (first_node, second_node):
            for text, (name, start, end) in expected.items():
                best = search(node, text, "--since", "1h")[0]
                assert best["camera"] == name
                assert start <= best["time"] <= end
        assert [label["camera"] for label in search(first_node, "a cat", "--camera", "door")] == ["door"] * 2
        assert (
            " yard "
            in edgecache("similar", "--text", "a cat", "--since", "1h", url=second_node.url).stdout.split("\n")[0]
        )

        for camera in (yard, door):
            camera.process.terminate()
            assert camera.process.wait(60) == 0
            assert "receiving frames again" in camera.log.read_text()
            assert "hunter2" not in camera.log.read_text() + camera.out.read_text()

"""Regenerates docs/dashboard.png from three real nodes that serve crops of the sample photographs."""

from __future__ import annotations

import argparse
import asyncio
import io
import random
import tempfile
import time
from pathlib import Path

from PIL import Image

from tests.browser import launch, open_page
from tests.system.nodes import Nodes, RunningNode

DOCS = Path(__file__).parents[1] / "docs"
REQUESTS_PER_S = 10
# The chance of a new image is NOVELTY / (NOVELTY + requests so far), so the cache warms up as it would at a new site.
NOVELTY = 130


def start_fleet(nodes: Nodes, encoder: str) -> list[RunningNode]:
    flags = "--cluster", "warehouse", "--no-mdns", "--memory", "16MiB", "--disk", "128MiB"
    first = nodes.start("--name", "camera-1", "--encoder", encoder, *flags)
    nodes.start("--name", "camera-2", "--encoder", encoder, "--seed", first.peer, *flags)
    nodes.start("--name", "scanner", "--no-encoder", "--seed", first.peer, *flags)
    for node in nodes.running:
        node.until_members(3)
    for node in nodes.running[:2]:
        while (state := node.get("/v1/cluster").json()["node"]["encoder_status"]["state"]) != "ready":
            assert not state.startswith("failed"), state
            time.sleep(0.5)
    return nodes.running


def random_crop(rng: random.Random) -> bytes:
    with Image.open(rng.choice(sorted(DOCS.glob("photos/*.jpg")))) as photo:
        side = min(photo.size) * 2 // 3
        left, top = rng.randrange(photo.width - side), rng.randrange(photo.height - side)
        photo.crop((left, top, left + side, top + side)).save(file := io.BytesIO(), "JPEG")
    return file.getvalue()


def send_requests(fleet: list[RunningNode], duration_s: float) -> None:
    rng, images, requests, deadline = random.Random(1), [], 0, time.monotonic() + duration_s
    while time.monotonic() < deadline:
        if is_new := rng.random() < NOVELTY / (NOVELTY + requests):
            images.append(random_crop(rng))
        node, image = (rng.choice(fleet[:2]), images[-1]) if is_new else (rng.choice(fleet), rng.choice(images))
        response = node.request("POST", "/v1/features", image)
        assert response.status == 200, response.body
        requests += 1
        time.sleep(rng.expovariate(REQUESTS_PER_S))


async def capture(browser: str, url: str) -> bytes:
    async with open_page(browser, url) as page:
        await page.wait_for("Healthy")
        await page.evaluate("document.querySelector('[value=five_minutes]').click()")
        return await page.screenshot("#history", scale=1.5)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=295)
    parser.add_argument("--encoder", default="dinov2-small")
    parser.add_argument("--output", type=Path, default=DOCS / "dashboard.png")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, launch(Path(folder, "browser")) as browser:
        nodes = Nodes(Path(folder))
        try:
            fleet = start_fleet(nodes, options.encoder)
            send_requests(fleet, options.seconds)
            Image.open(io.BytesIO(asyncio.run(capture(browser, fleet[0].url)))).save(options.output, optimize=True)
        finally:
            nodes.kill_all()


if __name__ == "__main__":
    main()

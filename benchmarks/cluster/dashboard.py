"""Regenerates docs/dashboard.png from three real nodes that serve crops of the sample photographs."""

from __future__ import annotations

import argparse
import asyncio
import io
import json
import random
import tempfile
import time
from hashlib import sha256
from pathlib import Path

from PIL import Image

from tests.browser import DESKTOP, PHONE, launch, open_page
from tests.system.nodes import Nodes, RunningNode

DOCS = Path(__file__).parents[2] / "docs"
REQUESTS_PER_S = 10
# The chance of a new image is NOVELTY / (NOVELTY + requests so far), so the cache warms up as it would at a new site.
NOVELTY = 130
FIRST_ENCODER_SHARE = 0.3  # These images go to the first encoder, and the others to any.


def start_fleet(nodes: Nodes, encoders: list[str]) -> list[RunningNode]:
    flags = "--cluster", "shop", "--no-mdns", "--memory", "16MiB", "--disk", "256MiB"
    models = [argument for encoder in encoders for argument in ("--encoder", encoder)]
    first = nodes.start("--name", "kiosk-1", *models, *flags)
    nodes.start("--name", "kiosk-2", *models, "--seed", first.peer, *flags)
    nodes.start("--name", "tablet", "--no-encoder", "--seed", first.peer, *flags)
    for node in nodes.running:
        node.until_members(3)
    for node in nodes.running[:2]:
        while (status := node.get("/v1/cluster").json()["node"]["encoder_status"])["phase"] != "ready":
            assert status["phase"] != "failed", status
            time.sleep(0.5)
    return nodes.running


def random_crop(rng: random.Random) -> tuple[str, bytes]:
    """Return the name of a sample photograph and a part of it."""
    with Image.open(path := rng.choice(sorted(DOCS.glob("photos/*.jpg")))) as photo:
        side = min(photo.size) * 2 // 3
        left, top = rng.randrange(photo.width - side), rng.randrange(photo.height - side)
        photo.crop((left, top, left + side, top + side)).save(file := io.BytesIO(), "JPEG")
    return path.stem, file.getvalue()


def send_requests(fleet: list[RunningNode], encoders: list[str], duration_s: float) -> str:
    """Request a growing set of images, and return the short hash of one that the default encoder, the last, has."""
    rng, seen, requests, deadline = random.Random(1), [], 0, time.monotonic() + duration_s
    while time.monotonic() < deadline:
        if is_new := rng.random() < NOVELTY / (NOVELTY + requests):
            seen.append(
                (*random_crop(rng), encoders[0] if rng.random() < FIRST_ENCODER_SHARE else rng.choice(encoders))
            )
        node, entry = (rng.choice(fleet[:2]), seen[-1]) if is_new else (rng.choice(fleet), rng.choice(seen))
        name, image, encoder = entry
        response = node.request("POST", f"/v1/features?encoder={encoder}", image)
        assert response.status == 200, response.body
        if is_new:
            path = f"/v1/features/{sha256(image).hexdigest()}/labels?encoder={encoder}"
            label = json.dumps({"name": f"{name}-{len(seen)}.jpg"}).encode()
            response = node.request("POST", path, label, Content_Type="application/json")
            assert response.status < 300, response.body
        requests += 1
        time.sleep(rng.expovariate(REQUESTS_PER_S))
    return next(sha256(image).hexdigest()[:12] for _, image, encoder in seen if encoder == encoders[-1])


async def capture(browser: str, url: str, text: str, width: int = DESKTOP) -> Image.Image:
    """Return a screenshot down to the results of a search for `text`, which may be a hash."""
    async with open_page(browser, url, width) as page:
        await page.wait_for("Healthy")
        await page.submit(text=text)
        await page.wait_for("Closest to")
        return Image.open(io.BytesIO(await page.screenshot("#explore", scale=1.5)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--encoder", action="append", help="default: dinov2-small and siglip2-base")
    parser.add_argument("--output", type=Path, default=DOCS / "dashboard.png")
    parser.add_argument("--search", metavar="TEXT", help="also save a search at desktop and phone widths beside it")
    options = parser.parse_args()
    encoders, output = options.encoder or ["dinov2-small", "siglip2-base"], options.output
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, launch(Path(folder, "browser")) as browser:
        nodes = Nodes(Path(folder))
        try:
            fleet = start_fleet(nodes, encoders)
            short_hash = send_requests(fleet, encoders, options.seconds)
            asyncio.run(capture(browser, fleet[0].url, short_hash)).save(output, optimize=True)
            for width in (DESKTOP, PHONE) if options.search else ():
                image = asyncio.run(capture(browser, fleet[0].url, options.search, width))
                image.save(output.with_stem(f"{output.stem}-{width}"))
        finally:
            nodes.kill_all()


if __name__ == "__main__":
    main()

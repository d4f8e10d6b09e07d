"""Times `edgecache browse` from the start of a search until Chromium shows its 24 photographs of 12 megapixels."""

from __future__ import annotations

import argparse
import asyncio
import io
import os
import subprocess
import sys
import tempfile
import time
from hashlib import sha256
from pathlib import Path

import edgecache
import numpy as np
import pillow_heif
from PIL import Image

from tests.browser import DESKTOP, launch, open_page
from tests.system.nodes import Nodes

PHOTO = Path(__file__).parents[1] / "docs/photos/coffee.jpg"
SIZE = 4032, 3024
RESULTS = 24
NOISE_LEVELS = 6  # Sensor noise gives an enlarged photograph the file size, and so the decoding time, of a real one.


def create_photo(kind: str) -> bytes:
    pixels = np.asarray(Image.open(PHOTO).resize(SIZE), np.int16)
    pixels = pixels + np.random.default_rng(0).integers(-NOISE_LEVELS, NOISE_LEVELS + 1, (*SIZE[::-1], 1), np.int16)
    image, file = Image.fromarray(pixels.clip(0, 255).astype(np.uint8)), io.BytesIO()
    if kind == "jpeg":
        image.save(file, "JPEG", quality=92)
    else:
        pillow_heif.from_pillow(image).save(file, quality=50, enc_params={"preset": "ultrafast"})
    return file.getvalue()


def index_copies(url: str, photo: bytes, folder: Path) -> str:
    """Index copies of `photo` that differ in a trailing box, with random features. Return the digest of the last."""
    rng = np.random.default_rng(0)
    with edgecache.SyncClient(url) as cache:
        for number in range(RESULTS + 1):
            path, contents = folder / f"photo-{number}", photo + b"\0\0\0\x0cfree%4d" % number
            path.write_bytes(contents)
            digest = sha256(contents).hexdigest()
            cache.put(digest, rng.standard_normal((1, 384), np.float32))
            cache.label(digest, name=str(path))
    return digest


async def time_search(browser: str, url: str, digest: str) -> list[float]:
    """Return the seconds until the results, the first picture and all pictures have appeared."""
    async with open_page(browser, url) as page:
        screen = {"width": DESKTOP, "height": 1200, "deviceScaleFactor": 1, "mobile": False}
        await page.call("Emulation.setDeviceMetricsOverride", **screen)
        await page.wait_for("Find similar images")
        started, times_s = time.perf_counter(), []
        await page.evaluate(f"searchByImage('photo', '{digest}')")
        for tag, count in [("li", RESULTS), *(("img", count + 1) for count in range(RESULTS))]:
            await page.wait_until(f"document.querySelectorAll('#matches {tag}').length >= {count}")
            times_s.append(time.perf_counter() - started)
        return [*times_s[:2], times_s[-1]]


def measure(kind: str, folder: Path) -> None:
    nodes, photo = Nodes(folder), create_photo(kind)
    environment = os.environ | {"DISPLAY": "", "WAYLAND_DISPLAY": ""}
    try:
        node = nodes.start("--no-encoder", "--no-mdns")
        digest = index_copies(node.url, photo, folder)
        command = [Path(sys.executable).with_name("edgecache"), "browse", "--url", node.url]
        with (
            launch(folder / "browser") as browser,
            subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process,
        ):
            try:
                results_s, first_s, all_s = asyncio.run(time_search(browser, process.stdout.readline().strip(), digest))
            finally:
                process.terminate()
            usage = os.wait4(process.pid, 0)[2]
    finally:
        nodes.kill_all()
    print(
        f"{kind} of {len(photo) / 1e6:.1f} MB: results {results_s:.2f} s, first picture {first_s:.2f} s, "
        f"all {all_s:.2f} s; the command used {usage.ru_utime + usage.ru_stime:.1f} s of CPU time, with its startup"
    )


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    for kind in ("jpeg", "heic"):
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            measure(kind, Path(folder))


if __name__ == "__main__":
    main()

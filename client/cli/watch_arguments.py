"""The arguments of `edgecache watch`."""

from __future__ import annotations

import argparse

from ..defaults import PROMISE
from ..video.sampling import FPS

EXAMPLES = [
    "edgecache watch corridor.mp4 --out frames.jsonl",
    "edgecache watch rtsp://camera.local/live --name yard",
    "edgecache watch --config cameras.toml",
]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `edgecache watch` to its parser."""
    add = parser.add_argument_group("sources").add_argument
    add("source", nargs="?", metavar="SOURCE", help="a file, a directory, /dev/video0, rtsp://, rtmp://, http(s)://")
    add("--config", metavar="FILE", help="watch every camera in this TOML file instead of SOURCE")
    add("--name", metavar="NAME", help="camera name for search results; devices with the same name share key frames")
    add("--fps", type=float, default=FPS, metavar="N", help=f"frames to sample per second (default: {FPS:g})")
    add("--whole-frame", action="store_true", help="show the model the whole frame instead of its center crop")

    add = parser.add_argument_group("frame reuse").add_argument
    add(
        "--promise",
        type=float,
        default=PROMISE,
        metavar="C",
        help=f"target cosine similarity of reused features to a frame's own; 1 disables reuse (default: {PROMISE:g})",
    )
    add("--links", action="store_true", help="let clients that pass reuse= look up a reused frame by its own digest")

    add = parser.add_argument_group("output").add_argument
    add("--out", metavar="FILE", help="append one JSON line per frame to FILE, or - for standard output")
    add("--plot", metavar="FILE.png", help="plot the reused, encoded and fetched frames on exit")

"""Watch a camera or video, make its frames searchable, and print a line whenever the scene changes.

    edgecache-node --encoder 'siglip2-base?output=pooled'
    python examples/watch_camera.py docs/corridor.mp4 --name corridor
    edgecache similar --text "a cat" --camera corridor

The client finds the node through EDGECACHE_URL. For a camera with a self-signed certificate, pass
`tls_verify="camera.pem"` to `watch` below.
"""

from __future__ import annotations

import argparse
import sys

import edgecache
import numpy as np


def main() -> None:
    parser = argparse.ArgumentParser(description="Print a line whenever a camera's scene changes.")
    parser.add_argument("source", help="a video file, /dev/video0, or an rtsp://, http:// or https:// URL")
    parser.add_argument("--name", default="camera", help="the camera's name in search results")
    parser.add_argument("--fps", type=float, default=1, help="frames to sample per second")
    parser.add_argument("--below", type=float, default=0.9, help="the cosine similarity that counts as a change")
    arguments = parser.parse_args()

    scene = None
    with edgecache.SyncClient() as cache:
        for frame in cache.watch(arguments.source, name=arguments.name, fps=arguments.fps, whole_frame=True):
            embedding = frame.features.array.mean(axis=0)  # A pooled preset has only one row.
            embedding /= np.linalg.norm(embedding)
            if scene is None or scene @ embedding < arguments.below:
                scene = embedding
                print(f"{frame.time:.1f} new scene {frame.features.key.digest.hex()}", flush=True)


if __name__ == "__main__":
    try:
        main()
    except edgecache.EdgeCacheError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)

"""Devices that share jobs. Their model sleeps, so that many fit on two cores, and it logs what each has encoded."""

from __future__ import annotations

import os
import time
from hashlib import sha256
from pathlib import Path

import numpy as np
from edgecache.protocol.keys import EncoderIdentity

SLEEPER = f"module:{__name__}:Sleeper"


class Sleeper:
    """Reads its time per image from the device's home directory, so that a test can throttle it."""

    identity, shape = EncoderIdentity.declared("sleeper", "1"), (1, 32)
    is_thread_safe = True

    def encode_batch(self, files):
        (digest,) = [sha256(file).digest() for file in files]
        time.sleep(float((Path.home() / "seconds").read_text() or 0))
        with (Path.home() / "encodes").open("a") as log:
            print(digest.hex(), file=log)
        return [np.frombuffer(digest, np.uint8).astype(np.float32)[None]]


def add_worker(site, seconds, flags="--memory 128MiB --disk 64MiB", *, model=SLEEPER, lanes=1, release=None):
    """Start a keyed device, without an encoder if `seconds` is None. `release` is the directory of an older one."""
    device = site.add(f"camera-{len(site.devices) + 1}")
    if len(site.devices) == 1:
        site.share_key()
    else:
        site.devices[0].copy_key_to(device)
    device.environment["EDGECACHE_CLUSTER_KEY"] = str(device.home / "cluster.key")
    if release is not None:
        device.environment["PYTHONPATH"] = f"{release}:{device.environment['PYTHONPATH']}"
    device.write("seconds", str(seconds))
    device.write("encodes", "")
    encoder = "--no-encoder" if seconds is None else f"--encoder {model} --encoder-threads {lanes}"
    device.start_node(f"edgecache-node --listen 0.0.0.0 {encoder} {flags}")
    return device


def count_encodes(devices):
    return np.array([len((device.home / "encodes").read_text().split()) for device in devices])


def add_folder(site, count, photographs):
    """Write `count` copies of `photographs` that differ in their trailing bytes, and return the folder's path."""
    folder = f"photos/{os.urandom(4).hex()}"
    (site.directory / folder).mkdir()
    for number in range(count):
        (site.directory / folder / f"{number:04}.jpg").write_bytes(
            photographs[number % len(photographs)] + os.urandom(8)
        )
    return folder

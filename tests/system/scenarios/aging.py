"""Brings a site into its normal state: every cache is full, and a device is gone without having been retired.

server.start_node(f"{command} {SIZES['server']}")
age(site, [server, camera])
"""

from __future__ import annotations

import signal
import time

from tests.system.nodes import until

SIZES = {"server": "--memory 8MiB --disk 48MiB", "camera": "--memory 4MiB --disk 24MiB"}
LAPTOP = "edgecache-node --no-encoder --cluster-key cluster.key --listen 0.0.0.0 --memory 64MiB --disk 256MiB"
GOSSIP_S = 8  # Two rounds of probes among four members, after which each has the others' key lists.

FILL = """
import hashlib, socket
import edgecache, numpy

features = numpy.random.default_rng(0).standard_normal((257, 384), "float32")
with edgecache.SyncClient(encoder="archive", version="1") as cache:
    for number in range(5000):
        digest = hashlib.sha256(f"{socket.gethostname()} {number}".encode()).hexdigest()
        cache.put(digest, features, fill=True)
        if number % 3:
            cache.get(digest)
        if number % 20 == 0 and cache.stats()["evictions"] and cache.stats()["tiers"]["disk"]["evictions"]:
            break
    else:
        raise SystemExit("the node is too large to fill")
"""


def sizes_of(device):
    return SIZES[device.name.partition("-")[0]]


def age(site, devices):
    """Fill both tiers of the running `devices`. Then let a larger laptop join, store nothing and lose power."""
    for device in devices:
        device.write("fill.py", FILL)
        device.succeed("python fill.py")
    laptop = site.add("old-laptop")
    devices[0].copy_key_to(laptop)
    laptop.start_node(LAPTOP)
    laptop.wait_for_members(len(devices) + 1)
    time.sleep(GOSSIP_S)
    switch_off(laptop, devices)


def switch_off(device, others):
    """Cut the power of `device`, and wait until the `others` have declared it dead."""
    device.stop_node(signal.SIGKILL)

    def is_dead(other):
        return (device.name, "dead") in [(member["name"], member["state"]) for member in other.json("edgecache peers")]

    until(lambda: all(map(is_dead, others)), f"{device.name} to be declared dead")

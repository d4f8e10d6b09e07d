"""Starts a fleet as the guides describe."""

from __future__ import annotations

from .aging import age, sizes_of
from .devices import guide
from .models import SECONDS_VARIABLE

JOIN = guide("quickstart.md", "edgecache-node --encoder dinov2-small --cluster-key")


def node_with(model):
    """Return step 3 of the quick start with another model, or with the flags in `model`."""
    flags = f"--encoder {model}" if model.startswith("module:") else model
    return JOIN.replace("--encoder dinov2-small", flags)


def start_fleet(site, *commands, is_aged=False):
    """Start a server and some cameras with these commands, and wait until they have found each other."""
    devices = [site.add(f"camera-{number}" if number else "server") for number in range(len(commands))]
    site.share_key()
    for device, command in zip(devices, commands, strict=True):
        device.environment[SECONDS_VARIABLE] = "0.1"
        memory = "--memory 256MiB" if device.name == "server" else "--memory 32MiB"
        device.start_node(f"{command} {sizes_of(device) if is_aged else memory}")
    for device in devices:
        device.wait_for_members(len(devices))
    if is_aged:
        age(site, devices)
    return devices

"""Sample entries, and simulated devices whose disks survive a restart."""

from __future__ import annotations

import numpy as np
from edgecache.node.tiers.disk.disk_store import DiskStore
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.memory_directory import MemoryDirectory

from tests.node.tiers.disk.helpers import start_store

IMAGE, KEPT = b"a photograph", b"another photograph"


def make_payload(value: float, image: bytes = IMAGE) -> payloads.Payload:
    key = FeatureKey(digest_of(image), EncoderIdentity.declared("mine", "1"))
    return payloads.encode(np.full((2, 4), value, np.float32), key)


class Devices:
    """A cluster of nodes whose disks outlive them."""

    def __init__(self, size: int, versions: tuple[str, ...] = ("1",)) -> None:
        self.directories = [MemoryDirectory() for _ in range(size)]
        self.cluster = Cluster(size, disk=self._disk, encoder=lambda index: ModeledEncoder(version=versions[0]))

    def _disk(self, index: int) -> DiskStore:
        self.directories[index] = self.directories[index].after_process_crash()
        return start_store(self.directories[index])


# -- put, delete, invalidate ----------------------------------------------------------------------------------------


def external_payload(image: bytes, value: float, version: str = "1") -> payloads.Payload:
    key = FeatureKey(digest_of(image), EncoderIdentity.declared("mine", version))
    return payloads.encode(np.full((2, 4), value, np.float32), key)

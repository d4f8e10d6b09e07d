"""Delivery: what a node with a cloud was asked to encode or store is in the bucket once the cluster has settled."""

from __future__ import annotations

from collections.abc import Container
from typing import TYPE_CHECKING

from ..consistency.injector import CRASHES, UNSYNCED_S
from .findings import Findings, Limit, Promise

if TYPE_CHECKING:
    from .site import Site


class DeliveryCheck:
    """Tracks the uploads that the nodes owe."""

    def __init__(self, site: Site, findings: Findings) -> None:
        self._site = site
        self._findings = findings
        self._owed: dict[bytes, tuple[int, float]] = {}

    def record_write(self, device: int, key: bytes) -> None:
        if self._site.fleet.uses_cloud(device):
            self._owed[key] = device, self._site.now()

    def record_delete(self, key: bytes) -> None:
        self._owed.pop(key, None)

    def check_settled(self, retained: Container[bytes]) -> None:
        """Check the bucket. The retention check has already judged the keys that are no longer `retained`."""
        for key, (device, written_at) in self._owed.items():
            crashes = self._site.injector.find(CRASHES, written_at, device)
            excuse = None
            if key not in retained:
                excuse = Limit.LOST_BEFORE_UPLOAD
            elif crashes and crashes[0].started_at < written_at + UNSYNCED_S:
                excuse = Limit.UNSAVED_UPLOAD
            problem = f"entry {key.hex()[:8]}, which n{device} returned at {written_at:.1f} s, is not in the bucket"
            self._findings.check(Promise.DELIVERY, self._site.is_uploaded(key), problem, excuse)
        self._owed.clear()

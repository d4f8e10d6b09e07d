"""Lets the private node drop its least recently used function version when it has no room for a new one.

A cluster refuses the new encoder instead, because its operator decides what to delete. A private node has no operator,
and every edit of a cached function adds a version.

A full disk likewise drops the earlier versions of the function that is writing. Its eviction policy resists scans, so
it would keep their entries, which have had hits, and evict the new ones.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import defaultdict, deque
from itertools import chain
from typing import TYPE_CHECKING, Final

from ....protocol.function_encoders import CACHED_PREFIXES, FUNCTION_PREFIX, function_version_of
from ....protocol.keys import DIGEST_BYTES, EncoderIdentity
from ...tiers.sweeps import Sweep
from ...validity.versions.registry import IDENTITIES_MAX

if TYPE_CHECKING:
    from ...node import Node

# A fast function can queue its last result before the first eviction, which comes at about 0.94 of the budget.
FULL_SHARE: Final = 0.9

_Version = tuple[str, str]
"""The name and version that the encoders of one function version share."""

_log = logging.getLogger(__name__)


class VersionEvictor:
    """Orders the encoders of a node by their last put or hit, and frees room in its registry."""

    def __init__(self, node: Node) -> None:
        self._node, self._registry = node, node.versions.registry
        self._used_at: dict[bytes, int] = {}  # By encoder digest. Uses before this process are negative.
        self._hits: dict[bytes, float] = {}
        self._first_put_at: dict[bytes, int] = {}
        self._clock = 0
        self._evictions = 0
        self._without_superseded: set[bytes] = set()  # The encoders for which there is nothing left to drop.
        self._superseded: deque[_Version] = deque(maxlen=IDENTITIES_MAX)  # Those that were dropped to free the disk.

    async def restore(self) -> None:
        """Order the encoders on disk by their latest access, or else by the age of their entries."""
        await self._node.persistence.is_restored.wait()
        if (disk := self._node.store.disk) is None:
            return
        latest_first = (keys[::-1] for keys in reversed(list(await disk.tier.recent_accesses())))
        missing, used_at = set(disk.tier.encoder_digests()), 0
        for keys in chain(latest_first, await disk.tier.ranked_keys()):
            for key in keys:
                if (encoder := key[DIGEST_BYTES:]) in missing:
                    missing.remove(encoder)
                    used_at -= 1
                    self._used_at.setdefault(encoder, used_at)
            if not missing:
                return
            await asyncio.sleep(0)

    def record_hits(self) -> None:
        """Note which encoders have had hits since the last call."""
        savings = self._node.monitor.meter.savings
        savings.drain()
        hits = {encoder: total.hits for encoder, total in savings.totals.items()}
        for encoder, count in hits.items():
            if count != self._hits.get(encoder):
                self._record_use(encoder)
        self._hits = hits

    def _record_use(self, encoder: bytes) -> None:
        self._clock += 1
        self._used_at[encoder] = self._clock

    def handle_put(self, encoder: EncoderIdentity) -> None:
        """Record a put that is about to be stored, and make room for it."""
        if self._registry.get(encoder.digest) is None:
            self._forget_unregistered()
            if self._registry.is_full:
                self._drop_oldest(self._list_others(encoder))
        self._record_use(encoder.digest)
        self._first_put_at.setdefault(encoder.digest, self._clock)
        if encoder.digest not in self._without_superseded and (disk := self._node.store.disk) is not None:
            tier = disk.tier
            is_evicting, self._evictions = tier.evictions > self._evictions, tier.evictions
            if is_evicting or tier.used_bytes + tier.queued_bytes > FULL_SHARE * tier.capacity_bytes:
                self._drop_superseded(encoder)

    def _forget_unregistered(self) -> None:
        for table in (self._used_at, self._first_put_at):
            for digest in [digest for digest in table if self._registry.get(digest) is None]:
                del table[digest]
        self._without_superseded &= self._first_put_at.keys()

    def _drop_superseded(self, encoder: EncoderIdentity) -> None:
        """Drop another version of the same function, if it has been idle ever since `encoder` began to write."""
        if not encoder.name.startswith(FUNCTION_PREFIX) or self._node.store.sweeps.active:
            return
        if _version_of(encoder) in self._superseded:  # It has returned, so the user alternates between versions.
            return
        idle = {}
        for version, digests in self._list_others(encoder).items():
            is_idle = self._last_use(digests) < self._first_put_at[encoder.digest]
            if version[0] == encoder.name and is_idle and version not in self._superseded:
                idle[version] = digests
        if (dropped := self._drop_oldest(idle)) is not None:
            self._superseded.append(dropped)
        else:
            self._without_superseded.add(encoder.digest)

    def _list_others(self, encoder: EncoderIdentity) -> dict[_Version, list[bytes]]:
        """Return the encoder digests of each cached function or model version except that of `encoder`."""
        self.record_hits()
        versions = defaultdict(list)
        for other in self._registry.all_identities():
            if other.name.startswith(CACHED_PREFIXES):
                versions[_version_of(other)].append(other.digest)
        versions.pop(_version_of(encoder), None)
        return versions

    def _last_use(self, digests: list[bytes]) -> float:
        return max(self._used_at.get(digest, -math.inf) for digest in digests)

    def _drop_oldest(self, versions: dict[_Version, list[bytes]]) -> _Version | None:
        if not versions:
            return None
        oldest = min(versions, key=lambda version: self._last_use(versions[version]))
        _log.info("dropping %s@%s to make room for a version that is in use", *oldest)
        self._node.store.sweeps.start(Sweep(encoders=frozenset(versions[oldest]), reason="version", must_finish=True))
        for digest in versions[oldest]:
            self._registry.unregister(digest)
        return oldest


def _version_of(encoder: EncoderIdentity) -> _Version:
    return encoder.name, function_version_of(encoder) or encoder.version

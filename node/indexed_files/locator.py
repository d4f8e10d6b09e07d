"""Asks the members whether they hold an indexed file's features, and what its label says.

Key lists lag by seconds, and two replicas often evict an entry at the same moment. A list therefore only tells whom to
ask. Each method leaves out the keys for which it has no definite answer.
"""

from __future__ import annotations

import asyncio
import enum
from collections import defaultdict
from typing import TYPE_CHECKING

from ...protocol.label_records import packed_record_key
from ..directory.directory import TRACKED_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from ...protocol.payload import Payload
    from ..discovery.node_id import NodeId
    from ..peers.peer_selector import PeerSelector
    from ..peers.reachability import Reachability
    from ..peers.roster import Roster
    from ..tiers.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from .retention import RetentionRules

TIMEOUT_S = 2.0


class Whereabouts(enum.Enum):
    HELD = enum.auto()
    AWAY = enum.auto()
    """Only a member that is away lists the key."""
    NOWHERE = enum.auto()


class Labeling(enum.Enum):
    """What an image's label record says."""

    FILE = enum.auto()
    NO_FILE = enum.auto()
    NO_RECORD = enum.auto()


class FileLocator:
    """Queries the cluster without recording accesses or caching anything."""

    def __init__(
        self,
        *,
        store: TieredStore,
        rules: RetentionRules,
        roster: Roster,
        selector: PeerSelector,
        reachability: Reachability,
        validity: ValidityChecker,
    ) -> None:
        self._store = store
        self._rules = rules
        self._roster = roster
        self._selector = selector
        self._peers = selector.peers
        self._reachability = reachability
        self._validity = validity

    @property
    def is_conclusive(self) -> bool:
        """Whether this node has a complete key list of every member, including those that are away."""
        roster = self._roster
        if self._reachability.miss_error() is not None or self._selector.me in self._reachability.unlistable():
            return False
        if self._peers.unsynced_peers() or roster.membership.size > TRACKED_MAX + 1:
            return False
        return all(map(roster.directory.has_departed_list, roster.known.absent()))

    def is_listed(self, key: bytes) -> bool:
        """Return whether this node holds `key`, or the key list of any other has it."""
        return key in self._store or self._roster.directory.is_held(key)

    async def find_features(self, keys: Sequence[bytes]) -> dict[bytes, Whereabouts]:
        """Return where the features of `keys` are. The entry of a query image does not count."""
        listed: dict[NodeId, list[bytes]] = defaultdict(list)
        for key in keys:
            for node in self._peers.reported_holders(key)[:1]:
                listed[node].append(key)
        held, _ = await self._ask(listed)
        unfound = [key for key in keys if key not in held and not self._is_result(key)]
        is_conclusive = self.is_conclusive
        if unfound and is_conclusive:
            found, is_conclusive = await self._ask(dict.fromkeys(self._peers.peer_ids(), unfound))
            unfound = [key for key in unfound if key not in found and not self._is_result(key)]
        answers = dict.fromkeys(keys, Whereabouts.HELD)
        for key in unfound:
            if self._roster.directory.is_held_by_departed(key):
                answers[key] = Whereabouts.AWAY
            elif is_conclusive and self.is_conclusive:
                answers[key] = Whereabouts.NOWHERE
            else:
                del answers[key]
        return answers

    def _is_result(self, key: bytes) -> bool:
        return key in self._store and not self._store.holds_query(key)

    async def _ask(self, batches: Mapping[NodeId, Sequence[bytes]]) -> tuple[set[bytes], bool]:
        """Return the keys that the members hold, and whether all of them responded."""
        nodes = list(filter(self._peers.is_healthy, batches))
        requests = (self._peers.has(node, batches[node], TIMEOUT_S, skips_queries=True) for node in nodes)
        responses = [response for response in await asyncio.gather(*requests) if response is not None]
        return set().union(*responses), len(responses) == len(batches)

    async def read_labels(self, keys: Iterable[bytes]) -> dict[bytes, Labeling]:
        """Return what the label record says for each key of features."""
        records = {packed_record_key(key): key for key in keys}
        found: dict[bytes, Payload] = {}
        unanswered: set[bytes] = set()
        batches: dict[NodeId, list[bytes]] = defaultdict(list)
        for record in records:
            if (entry := await self._store.read(record)) is not None:
                found[record] = entry
                continue
            if record in self._store or self._roster.directory.is_held_by_departed(record):
                unanswered.add(record)
            for node in self._selector.possible_holders(record):
                batches[node].append(record)
        for node, batch in batches.items():
            wanted = [record for record in batch if record not in found]
            received: dict[bytes, Payload | None] = {}
            if wanted and self._peers.is_healthy(node):
                await self._peers.get_many(node, wanted, TIMEOUT_S, received, is_scan=True)
            unanswered.update(record for record in wanted if record not in received)
            for record, entry in received.items():
                if entry is not None and self._validity.may_serve(entry):
                    found[record] = entry
        answers = {}
        is_conclusive = self.is_conclusive
        for record, key in records.items():
            if record in found:
                answers[key] = Labeling.FILE if self._rules.is_file_label(found[record]) else Labeling.NO_FILE
            elif is_conclusive and record not in unanswered:
                answers[key] = Labeling.NO_RECORD
        return answers

"""Creates a node's components on their own, with permissive answers in place of the components around them."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from edgecache.node.ordering.write_order import WriteOrder
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.node.tiers.tiered_store import TieredStore
from edgecache.node.validity.versions.versions import Versions
from edgecache.protocol.keys import EncoderIdentity
from edgecache.protocol.payload import Payload


def new_order(seed: int | str = 0, *, has_cloud: bool = False, uptime: Callable[[], float] = float) -> WriteOrder:
    """Return the write order of a node that is never cut off from its cluster."""
    return WriteOrder(random.Random(seed), is_in_minority=lambda: False, has_cloud=has_cloud, uptime=uptime)


def new_store(
    memory: MemoryStore, *, is_servable: Callable[[Payload], bool] = lambda payload: True, **options: Any
) -> TieredStore:
    """Return a store that knows of no clear and retains nothing. `options` are passed to `TieredStore`."""
    options.setdefault("retention", None)
    options.setdefault("select_servable", lambda payloads: list(filter(is_servable, payloads)))
    return TieredStore(
        memory, is_servable=is_servable, is_servable_from_cloud=is_servable, finished_clear=lambda key: 0, **options
    )


def new_versions(
    own: EncoderIdentity | None = None, count_entries: Callable[[bytes], int] = lambda encoder: 0
) -> Versions:
    """Return the versions of a node that runs the encoder `own` and, by default, stores nothing."""
    versions = Versions(count_entries)
    if own is not None:
        versions.registry.set_local(own)
    return versions

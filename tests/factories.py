"""Creates a node's components on their own, with permissive answers in place of the components around them."""

from __future__ import annotations

import random
from collections.abc import Callable

from edgecache.node.ordering.write_order import WriteOrder


def new_order(seed: int | str = 0, *, has_cloud: bool = False, uptime: Callable[[], float] = float) -> WriteOrder:
    """Return the write order of a node that is never cut off from its cluster."""
    return WriteOrder(random.Random(seed), is_in_minority=lambda: False, has_cloud=has_cloud, uptime=uptime)

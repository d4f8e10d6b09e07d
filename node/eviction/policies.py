"""The registry of eviction policies by name."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

from .adaptive_lru_k import AdaptiveLRUK
from .lru import LRU
from .lru_k import LRUK
from .policy import EvictionPolicy
from .predictive_lru_k import PredictiveLRUK
from .published.arc import ARC
from .published.fifo import FIFO
from .published.lfu import LFU
from .published.lirs import LIRS
from .published.sieve import Sieve
from .published.two_q import TwoQ
from .published.w_tinylfu import WTinyLFU
from .s3_fifo import S3FIFO

# Each factory takes the store's capacity, in the same unit as entry sizes. Belady is omitted because it needs to know
# future accesses.
POLICIES: Mapping[str, Callable[[int], EvictionPolicy[Any]]] = MappingProxyType(
    {
        "fifo": lambda capacity: FIFO(),
        "lru": lambda capacity: LRU(),
        "lfu": lambda capacity: LFU(),
        "lru-2": lambda capacity: LRUK(2),
        "2q": TwoQ,
        "arc": ARC,
        "lirs": LIRS,
        "sieve": lambda capacity: Sieve(),
        "s3-fifo": S3FIFO,
        "w-tinylfu": WTinyLFU,
        "adaptive-lru-k": AdaptiveLRUK,
        "predictive-lru-k": PredictiveLRUK,
    }
)

# This policy had the best mean hit ratio on six published traces, with room for 1%, 5% and 10% of their keys: 0.426,
# against 0.409 for S3-FIFO and 0.389 for LRU (`edgecache-sim policies --size 1%,5%,10%`). `benchmarks/storage/tiers.py`
# names the traces. The policy was tuned on all of them except OLTP.
DEFAULT_POLICY = "predictive-lru-k"

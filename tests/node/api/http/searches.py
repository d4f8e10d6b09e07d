"""Entries for the tests of similarity searches."""

from __future__ import annotations

from unittest.mock import AsyncMock

import numpy as np
from edgecache.node.search import index as module
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import FeatureKey, SearchableKey, digest_of
from numpy.typing import NDArray

from tests.cluster import LocalNode
from tests.fakes import OWN

NAMES = ["cat", "kitten", "dog", "car"]
DIRECTIONS = {"cat": (1.0, 0.0), "kitten": (0.9, 0.3), "dog": (0.5, 0.8), "car": (-1.0, 0.2)}


def digest(name: str) -> bytes:
    return digest_of(name.encode())


def features(name: str) -> NDArray[np.float32]:
    """Four tokens around the direction of `name`."""
    noise = np.array([[1], [-1], [2], [-2]], np.float32)
    return np.array([*DIRECTIONS[name], *[0.01] * 6], np.float32) + noise * np.array([0.1] * 8, np.float32)


def payload(name: str, kind: type[FeatureKey] = SearchableKey) -> payloads.Payload:
    return payloads.encode(features(name), kind(digest(name), OWN), exact=True)


def report_unread(node: LocalNode, *counts: int) -> AsyncMock:
    """Make the next searches of `node` find a kitten and leave these numbers of images unread."""
    results = [module.SimilarityResult([(digest("kitten"), 0.5)], 1, unread) for unread in counts]
    node.similarity.index.search = AsyncMock(side_effect=results)
    return node.similarity.index.search

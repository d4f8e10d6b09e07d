"""Remembers which weights the names of a device's encoders mean, so that failover cannot change them.

During a rollout, each node answers `int8:shelf` with its own training. This module does no I/O.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ...protocol.api import OwnWeights
from ...protocol.keys import without_fingerprint

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ...protocol.api import NodeInfo


def read_own_weights(node: NodeInfo, before: Sequence[OwnWeights]) -> list[OwnWeights]:
    """Return the weights of `node`, which were `before`. Up to 0.9.0, a node reports only its loaded default."""
    if node.weights is not None:
        return node.weights
    if node.is_identifying_encoder:
        return [OwnWeights(each.name, each.version, None) for each in before]
    if not node.encoder:
        return []
    name, _, version = node.encoder.partition("@")
    if not node.encoder_fingerprint:
        return [OwnWeights(name, None, version)]
    version = without_fingerprint(version)
    return [OwnWeights(name, version, f"{version}~{node.encoder_fingerprint}")]


def find_own_weights(weights: Sequence[OwnWeights], name: str | None, version: str | None) -> OwnWeights | None:
    """Return the weights that a request means, or None if it means the same on every node."""
    for each in weights:
        if each.name == name and version in (None, each.version):
            return each
    return None


def is_invalidated(cluster: Any, name: str, version: str) -> bool:
    """Return whether the body of GET /v1/cluster, which need not be valid, shows that `version` was invalidated."""
    try:
        return bool(cluster["current"][name] != without_fingerprint(version) or version in cluster["refused"][name])
    except (LookupError, TypeError):
        return False

"""Finds the weights that an invalidation of a plain version leaves in place, because they share that version."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from ...protocol.keys import EncoderIdentity
    from ..discovery.node_id import NodeId
    from ..validity.versions.versions import Versions
    from .survey import EncoderSurvey


class OldWeights(NamedTuple):
    """The accepted fingerprints of one version. In the middle of an upgrade, some of the `others` are `running` too."""

    running: list[EncoderIdentity]
    others: list[EncoderIdentity]
    unanswered: list[str]
    """The names of the members that are away or silent, and so may run the others."""
    is_only_version: bool
    """Whether no other version is known, current or pending, so that the invalidation achieves nothing."""


async def find_old_weights(
    name: str, version: str, versions: Versions, survey: EncoderSurvey, members: Mapping[NodeId, str]
) -> OldWeights | None:
    """Return the fingerprints of `version` if a member runs one of several, and None otherwise.

    `members` has the names of all other members, including those that are away.
    """
    registry = versions.registry
    accepted = [each for each in registry.find(name, version) if not versions.table.fingerprints.is_refused(each)]
    if len(accepted) < 2:
        return None
    usage = await survey.query([each.digest for each in accepted])
    running = [each for each in accepted if each.digest in usage.running]
    if not running:
        return None
    in_use = [own for own in registry.local if own in running][:1] or running
    unanswered = sorted({members[node] for node in members.keys() - usage.responders})
    others = []
    for encoder in accepted:
        if in_use == [encoder] or encoder.is_declared or encoder.digest in usage.conversion_sources:
            continue
        if unanswered or await survey.is_used(encoder):  # Weights that were just cleared are not retired yet.
            others.append(encoder)
    if not others:
        return None
    return OldWeights(running, others, unanswered, versions.table.list_versions(name) == {version})

"""Describes one of a node's own encoders until it has loaded. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ....common.model_source import ModelSource
    from ....protocol.keys import EncoderIdentity


@dataclass(frozen=True, slots=True)
class UnloadedEncoder:
    """An encoder that is loading or has failed to. `position` is its rank among the node's encoders."""

    spec: str
    position: int
    is_default: bool
    versions: Mapping[str, str | None]
    """The names that it may have, the likeliest first, each with the version that a retraining would keep."""
    identity: EncoderIdentity | None = None
    """The identity of its last load, if nothing has changed since."""
    is_defined_by_hub: bool = False
    """As in `ModelSource`."""

    @property
    def name(self) -> str | None:
        return next(iter(self.versions), None)

    def is_meant_by(self, name: str, version: str | None) -> bool:
        """Return whether a request leaves it to this encoder to say which weights it means."""
        return name in self.versions and version in (None, self.versions[name])


def list_possible_versions(source: ModelSource, last: EncoderIdentity | None) -> dict[str, str | None]:
    """Return `UnloadedEncoder.versions` for a model that may have changed since it loaded as `last`."""
    versions: dict[str, str | None] = {}
    if source.may_name_itself and last is not None:
        # A declared version identifies the weights by itself.
        versions[last.name] = None if last.is_declared else last.version
    if source.name is not None:
        versions.setdefault(source.name, source.version)
    return versions

"""Divides the request memory among the encoders, so that images that wait for a slow model do not block the others."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ....protocol.function_encoders import CACHED_PREFIXES
from ....protocol.keys import UNNAMED

if TYPE_CHECKING:
    from ...encoders.local import LocalEncoders
    from ...validity.versions.registry import EncoderRegistry
    from .bodies import BodyReader

SHARES_MAX = 16
_OTHERS = ""  # The share of the encoders beyond that limit, and of those whose name is not known yet.


class ImageBudgets:
    """Has a `BodyReader` for each encoder, which may use an equal part of the budget of `bodies`."""

    def __init__(self, bodies: BodyReader, registry: EncoderRegistry, local: LocalEncoders) -> None:
        self._bodies = bodies
        self._registry = registry
        self._local = local
        self._shares: dict[str | None, BodyReader] = {}

    def select(self, name: str | None) -> BodyReader:
        """Return the reader for an image that is meant for the encoder `name`, or for the default one."""
        models = self._list_models()
        if name is None or name == self._default_name(models):
            name = None
        elif name not in models or (name not in self._shares and len(self._shares) >= SHARES_MAX):
            name = _OTHERS
        if name not in self._shares:
            self._shares[name] = self._bodies.create_share()
        # A name that a user has put looks like a member's model, so such names halve the budget at most.
        self._shares[name].divide(max(self._local.count, min(len(models), 2), 1))
        return self._shares[name]

    def _list_models(self) -> set[str]:
        names = {known.name for known in self._registry.public()}
        return {name for name in names if name != UNNAMED and not name.startswith(CACHED_PREFIXES)}

    def _default_name(self, models: set[str]) -> str | None:
        if self._registry.own is not None:
            return self._registry.own.name
        return next(iter(models)) if len(models) == 1 else None

"""Looks for an image that missed under the cluster's other models, so that a change of model does not hide data."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ...client.client import get_core
from ...client.transports.default_encoder import EncoderName
from ...common.tasks import start_call
from ...protocol.errors import EdgeCacheError
from ...protocol.function_encoders import MODULE_PREFIX, is_calls_version
from ...protocol.keys import UNNAMED, parse_digest
from .batch_requests import locate_batch

if TYPE_CHECKING:
    from ...client.client import Client
    from ...client.models import FeatureLocation

_T = TypeVar("_T")

# The hint must not make a long list of misses slow, so the lookups of one command have this long in total.
BUDGET_S = 10.0
LISTED_MODELS_MAX = 3


class OtherModels:
    """Explains the misses of one command."""

    def __init__(self, cache: Client) -> None:
        self._cache = cache
        self.away = ""
        """After a miss, the warning about the members that cannot be reached, if there are any."""
        self._models: list[EncoderName] | None = None
        self._remaining_s = BUDGET_S
        self._prefetched: dict[EncoderName, dict[bytes, FeatureLocation | None]] = {}

    async def prefetch(self, digests: list[bytes]) -> None:
        """Look up one batch of misses together, so that `find` needs no requests for them."""

        async def locate(model: EncoderName) -> dict[bytes, FeatureLocation | None]:
            with suppress(EdgeCacheError):
                return await locate_batch(get_core(self._cache), digests, *model)
            return {}

        if digests:
            self._prefetched = await self._ask_each(await self.list_all(), locate)

    async def find(self, digest: str) -> list[EncoderName]:
        """Return the encoders that have features of `digest`, as far as the members say so in time."""
        raw = parse_digest(digest)
        models = await self.list_all()
        known = {model: found[raw] is not None for model, found in self._prefetched.items() if raw in found}
        known |= await self._ask_each([model for model in models if model not in known], partial(self._has, digest))
        return [model for model in models if known.get(model)]

    async def _ask_each(
        self, models: list[EncoderName], ask: Callable[[EncoderName], Coroutine[Any, Any, _T]]
    ) -> dict[EncoderName, _T]:
        """Run `ask` for all `models` concurrently, and return the results that arrive within the remaining budget."""
        if not models or self._remaining_s <= 0:
            return {}
        now = asyncio.get_running_loop().time
        started_at = now()
        lookups = {model: start_call(ask(model)) for model in models}
        try:
            await asyncio.wait(lookups.values(), timeout=self._remaining_s)
            return {model: lookup.result() for model, lookup in lookups.items() if lookup.done()}
        finally:
            self._remaining_s -= now() - started_at
            for lookup in lookups.values():
                lookup.cancel()

    async def _has(self, digest: str, model: EncoderName) -> bool:
        with suppress(EdgeCacheError):
            return await self._cache.has(digest, encoder=model.name, version=model.version)
        return False

    async def list_all(self) -> list[EncoderName]:
        """Return the known encoders whose entries are stored under the digests of image files."""
        if self._models is None:
            self._models = []
            with suppress(EdgeCacheError):
                cluster = await self._cache.cluster()
                self.away = cluster.get("away", "")
                known = map(EncoderName.parse, cluster.get("encoders", ()))
                self._models = [
                    model
                    for model in known
                    if not model.name.startswith(MODULE_PREFIX) and not is_calls_version(*model)
                ]
        return self._models


def format_flags(model: EncoderName) -> str:
    """Return the flags that select `model`."""
    return shlex.join(["--encoder", model.name, "--version", model.version])


def describe_other_models(models: list[EncoderName]) -> str:
    """Return a hint such as `cached by products@1; use --encoder products --version 1`."""
    return f"cached by {suggest_models(models)}"


def suggest_models(models: list[EncoderName]) -> str:
    """Name `models`, and recommend one only if it is alone, since a guess would give another model's features."""
    models = sorted(models, key=lambda model: model.name == UNNAMED)
    names = ", ".join(f"{name}@{version}" for name, version in models[:LISTED_MODELS_MAX])
    more = f" and {len(models) - LISTED_MODELS_MAX} more" if len(models) > LISTED_MODELS_MAX else ""
    if len(models) == 1:
        return f"{names}; use {format_flags(models[0])}"
    return f"{names}{more}; choose one with --encoder NAME@VERSION"

"""edgecache: the features of an image, by its hash, from the nearest device that has them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from . import aliases

if TYPE_CHECKING:
    from .client.client import Client
    from .client.errors import NoNodeAnswers, Refused
    from .client.integrations.cached import cached
    from .client.integrations.vision_cache import vision_cache
    from .client.sync import SyncClient
    from .protocol.errors import EdgeCacheError, InvalidValue
    from .protocol.features import Features, Source
    from .protocol.keys import FeatureKey

__all__ = [
    "Client",
    "EdgeCacheError",
    "FeatureKey",
    "Features",
    "InvalidValue",
    "NoNodeAnswers",
    "Refused",
    "Source",
    "SyncClient",
    "cached",
    "vision_cache",
]

# The clients bring numpy and aiohttp, which take a quarter of a second: only programs that use them wait for that. A
# command also comes by here before it can say what Ctrl-C is to do.
_LAZY = {
    "Client": "client.client",
    "EdgeCacheError": "protocol.errors",
    "FeatureKey": "protocol.keys",
    "Features": "protocol.features",
    "InvalidValue": "protocol.errors",
    "NoNodeAnswers": "client.errors",
    "Refused": "client.errors",
    "Source": "protocol.features",
    "SyncClient": "client.sync",
    "cached": "client.integrations.cached",
    "vision_cache": "client.integrations.vision_cache",
}

aliases.install()


def __getattr__(name: str) -> object:
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    found: object = getattr(import_module(f".{_LAZY[name]}", __name__), name)
    globals()[name] = found
    return found


def __dir__() -> list[str]:
    return sorted(__all__)

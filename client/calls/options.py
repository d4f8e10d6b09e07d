"""Resolves the keyword arguments of a call against the client's defaults."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING

from ...protocol.keys import UNNAMED, parse_encoder
from ..models import RequestOptions
from .arguments import check_fraction, normalize_version

if TYPE_CHECKING:
    from ...protocol.namespaces import Namespace

CACHED_OPTIONS_MAX = 64
WARNINGS_MAX = 64

_log = logging.getLogger(__name__)


class WarningLog:
    """Logs each distinct warning once per client, up to `WARNINGS_MAX` of them."""

    def __init__(self) -> None:
        self._logged: set[str] = set()

    def warn_once(self, summary: str, detail: str) -> None:
        """Log a warning unless one with the same `summary` has already been logged."""
        if summary not in self._logged and len(self._logged) < WARNINGS_MAX:
            self._logged.add(summary)
            _log.warning("%s: %s", summary, detail)

    def warn_unnamed_encoder(self) -> None:
        """Warn that the output of an `encode` function cannot be cached without an encoder name."""
        self.warn_once("encode= has no name, so its features are not cached", "pass encoder= and version= as well")


class OptionResolver:
    """Validates the options of sync, async, single and batch calls, and fills in the client's defaults."""

    def __init__(
        self,
        encoder: str | None,
        version: str | None,
        namespace: Namespace | None,
        warnings: WarningLog,
        *,
        has_local_encoder: bool,
    ) -> None:
        self.encoder = encoder
        self.version = version
        self.namespace = namespace
        self._warnings = warnings
        self._has_local_encoder = has_local_encoder
        # Callers tend to repeat the same options, so a hit need not validate them again.
        self._cached_resolve = lru_cache(CACHED_OPTIONS_MAX, typed=True)(self._uncached_resolve)
        self._cached_for_read = lru_cache(CACHED_OPTIONS_MAX, typed=True)(self._uncached_for_read)

    def resolve(
        self,
        encoder: str | None = None,
        version: str | int | None = None,
        min_fidelity: float | None = None,
        exact: bool = False,
        reuse: float | None = None,
    ) -> RequestOptions:
        """Return the options of a call, using the client's encoder and version if the call names no encoder.

        Raises:
            InvalidValue: If an argument is malformed or out of range.
        """
        version = normalize_version(version)
        if encoder is None:
            encoder, version = self.encoder, version or self.version
        try:
            return self._cached_resolve(encoder, version, min_fidelity, exact, reuse)
        except TypeError:  # An argument is unhashable.
            return self._uncached_resolve(encoder, version, min_fidelity, exact, reuse)

    def _uncached_resolve(
        self,
        encoder: str | None,
        version: str | None,
        min_fidelity: float | None,
        exact: bool,
        reuse: float | None,
    ) -> RequestOptions:
        if exact:
            min_fidelity = 1.0
        encoder, version = parse_encoder(encoder, version)
        check_fraction("min_fidelity", min_fidelity)
        check_fraction("reuse", reuse)
        return RequestOptions(encoder, version, min_fidelity, self.namespace, reuse)

    def for_read(
        self,
        encoder: str | None,
        version: str | int | None,
        min_fidelity: float | None = None,
        exact: bool = False,
        reuse: float | None = None,
    ) -> RequestOptions:
        """Return the options of a read-only call, validated as in `resolve`.

        A client with an unnamed `encode` function reads the features that were stored without an encoder name, and not
        those of the node's encoder.
        """
        try:
            return self._cached_for_read(encoder, version, min_fidelity, exact, reuse)
        except TypeError:  # An argument is unhashable. Let validation report what is wrong with it.
            return self._uncached_for_read(encoder, version, min_fidelity, exact, reuse)

    def _uncached_for_read(
        self,
        encoder: str | None,
        version: str | int | None,
        min_fidelity: float | None,
        exact: bool,
        reuse: float | None,
    ) -> RequestOptions:
        options = self.resolve(encoder, version, min_fidelity, exact, reuse)
        if not self._has_local_encoder or options.encoder is not None:
            return options
        self._warnings.warn_unnamed_encoder()
        return replace(options, encoder=UNNAMED)

"""Deletes the expired objects in a bucket or directory. A cloud node expires its entries by its own `--max-age`."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from ...common.files import SmallFileWriter, load_small_file
from ...common.objectstore.base import AccessDenied
from ..tiers.cloud.backend import DeleteRefused
from ..tiers.cloud.expiry_sweep import ExpirySweep, SweepMark

if TYPE_CHECKING:
    from pathlib import Path

    from ..ordering.age_limit import AgeLimit
    from ..tiers.cloud.cloud_tier import CloudTier
    from ..tiers.cloud.object_backend import ObjectBackend

SWEEPS_PER_AGE = 8
SWEEP_S_MAX = 24 * 3600.0
RETRY_S_MAX = 3600.0
_FILE_BYTES_MAX = 16 * 1024
_SWEEP_NAME = b"expiry"

_log = logging.getLogger(__name__)


class LastSweep(msgspec.Struct, frozen=True):
    url: str
    max_age_s: float
    started_s: float
    """The Unix time at which the sweep started, according to the cluster clock."""
    mark: SweepMark


class SweptStore:
    """An object store, with the last sweep of it that this node completed. `path` is where that is saved."""

    def __init__(self, backend: ObjectBackend, url: str, path: Path | None) -> None:
        """Load the last sweep, unless it was of another store. This call blocks."""
        self.backend = backend
        self.url = url
        self.last_sweep: LastSweep | None = None
        self._path = path
        self._writer = SmallFileWriter("the cloud's expiry sweeps")
        saved = None if path is None else load_small_file(path, _FILE_BYTES_MAX, msgspec.json.Decoder(LastSweep).decode)
        if saved is not None and saved.url == url:
            self.last_sweep = saved

    async def record(self, sweep: LastSweep) -> None:
        self.last_sweep = sweep
        if self._path is not None:
            await self._writer.replace(self._path, msgspec.json.encode(sweep))


class CloudExpiry:
    """Sweeps the store on the one member for which `is_designated` returns True. It requires `--max-age`."""

    def __init__(
        self, cloud: CloudTier, store: SweptStore, age_limit: AgeLimit, is_designated: Callable[[], bool]
    ) -> None:
        assert age_limit.max_age_s is not None
        self._cloud = cloud
        self._store = store
        self._age_limit = age_limit
        self._is_designated = is_designated
        self._max_age_s = age_limit.max_age_s
        self._every_s = min(age_limit.max_age_s / SWEEPS_PER_AGE, SWEEP_S_MAX)
        self._retry_at_s = self._check_library_at_s = -math.inf

    def due_jobs(self) -> list[Callable[[], Coroutine[Any, Any, None]]]:
        """Return the background jobs to run now. Call this every second."""
        if not self._cloud.read_link.is_available:
            return []
        now_s, last = self._age_limit.now(), self._last_sweep()
        jobs = [self._warn_of_library] if now_s >= self._check_library_at_s else []
        is_due = last is None or now_s - last.started_s >= self._every_s
        # Another member sweeps now, so `status` must stop showing the error of this node's last sweep.
        if not self._is_designated():
            self._cloud.record_sweep(_SWEEP_NAME, None)
        elif is_due and now_s >= self._retry_at_s:
            jobs.append(self._sweep)
        return jobs

    def _last_sweep(self) -> LastSweep | None:
        """Return the last sweep, unless the limit has changed or the clock has gone back since."""
        last = self._store.last_sweep
        if last is None or last.max_age_s != self._max_age_s or last.started_s > self._age_limit.now():
            return None
        return last

    async def _sweep(self) -> None:
        started_s, last = self._age_limit.now(), self._last_sweep()
        self._retry_at_s = started_s + min(self._every_s, RETRY_S_MAX)
        with suppress(OSError):
            sweep = await self._sweep_from(SweepMark() if last is None else last.mark)
            if sweep.has_skipped_too_many:
                sweep = await self._sweep_from(SweepMark())
            await self._store.record(LastSweep(self._store.url, self._max_age_s, started_s, sweep.end))

    async def _sweep_from(self, start: SweepMark) -> ExpirySweep:
        age_limit = self._age_limit
        sweep = ExpirySweep(start, age_limit.oldest_valid_s(), age_limit.now(), age_limit.is_expired)
        try:
            deleted = await self._store.backend.expire(sweep)
        except DeleteRefused as refusal:
            self._cloud.record_sweep(_SWEEP_NAME, refusal)
            raise
        self._cloud.record_sweep(_SWEEP_NAME, None)
        self._cloud.writer.removals += deleted
        return sweep

    async def _warn_of_library(self) -> None:
        self._check_library_at_s = self._age_limit.now() + min(self._every_s, RETRY_S_MAX)
        try:
            has_library = await self._store.backend.has_library()
        except AccessDenied:
            has_library = False
        except OSError:
            return
        self._check_library_at_s = math.inf
        if has_library:
            _log.warning(
                "Ignoring the feature library in %s, because its entries have no age. To use it, remove --max-age.",
                self._store.url,
            )

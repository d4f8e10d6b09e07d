"""The cache of a found encoder, which stores results only within an `Allowance`.

Each version of an encoder keeps its allowance in an entry of its own, so that a later run continues with it. No result
depends on that entry: if it is lost or overwritten by another process, only more or fewer results are stored.
"""

from __future__ import annotations

import asyncio
import atexit
import concurrent.futures
import functools
import math
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import numpy as np
from torch import nn

from ...client.call_keys.hashing import hash_value
from ...client.calls.tensors import convert_note
from ...client.read_through.lookup_budget import LookupBudget
from ...client.requests.puts import PutRequest
from ...common.bounded_dict import BoundedDict
from ..packing import CachedResult, pack
from .allowance import Allowance
from .automatic_cache import FAILURES, TIMEOUT_S, AutomaticCache
from .model_watch import ModelWatch, open_optimizer_log
from .tally import Tally, record

if TYPE_CHECKING:
    from ...client.core.core import ClientCore

ALLOWANCES_MAX: Final = 16
_DIGEST: Final = hash_value("allowance")

# By client, encoder and version. They outlive their models, because a program may build one for every image.
_allowances: BoundedDict[tuple[object, str, str], tuple[Allowance, FoundCache]] = BoundedDict(ALLOWANCES_MAX)


class FoundCache(AutomaticCache):
    """Caches one encoder of the class `name`, for as long as its images repeat."""

    is_found = True

    def __init__(self, name: str, directory: str) -> None:
        super().__init__(name, directory)
        self.watches: list[ModelWatch] = []
        """One for each cached method of the encoder."""
        self._has_reported_stop = False
        self._uploads: dict[int, concurrent.futures.Future[Any]] = {}  # By process, since a fork inherits no upload.

    def add_watch(self, module: nn.Module) -> ModelWatch:
        watch = ModelWatch(module, open_optimizer_log())
        self.watches.append(watch)
        return watch

    def take_spare_room(self, size_bytes: int) -> bool:
        """Refuse, because a found encoder keeps to its quarter of the node in training too."""
        return False

    def load_allowance(self, encoder: str, version: str) -> Allowance:
        key = self.configuration, encoder, version
        if (known := _allowances.get(key)) is not None:
            return known[0]
        allowance = Allowance(self._capacity_bytes)
        for saved in super().load([_DIGEST], encoder, version, LookupBudget(TIMEOUT_S)).values():
            stored_bytes, checksums = saved.value
            allowance = Allowance(self._capacity_bytes, stored_bytes, checksums.tolist())
        _register_final_save()
        return _allowances.setdefault(key, (allowance, self))[0]

    def save_allowance(self, encoder: str, version: str) -> None:
        """Start to upload an allowance, unless an earlier upload could overtake it."""
        upload = self._uploads.get(os.getpid())
        if upload is not None and not upload.done():
            return
        with suppress(*FAILURES):
            core, _ = self.connect()
            stored_bytes, checksums = self.load_allowance(encoder, version).take_snapshot()
            entry = pack(CachedResult((stored_bytes, np.array(checksums, np.uint64)), 0.0))
            options = core.options.resolve(encoder, version)
            put = PutRequest(_DIGEST, entry.features, options, note=convert_note(entry.note), exact=True)
            put.prepare()
            self._uploads = {os.getpid(): asyncio.run_coroutine_threadsafe(_upload(core, put), self._runner.loop)}

    def wait_for_upload(self) -> None:
        if (upload := self._uploads.get(os.getpid())) is not None:
            concurrent.futures.wait([upload], TIMEOUT_S)

    def load(
        self, digests: Sequence[bytes], encoder: str, version: str, budget: LookupBudget, device: object = None
    ) -> dict[bytes, CachedResult]:
        found = super().load(digests, encoder, version, budget, device)
        if any(hit.compute_s for hit in found.values()):  # A verdict on independence has no time, and is no image.
            self.load_allowance(encoder, version).renew()
        return found

    def store(
        self, results: Mapping[bytes, object], encoder: str, version: str, compute_s: float, device: object = None
    ) -> int:
        """Store the first `results`, until the allowance is spent."""
        if not compute_s:
            return super().store(results, encoder, version, compute_s, device)
        allowance = self.load_allowance(encoder, version)
        pending = list(results.items())
        total_bytes = 0
        count = 1  # The size of the first result tells how many fit.
        while pending and allowance.left_bytes:
            size_bytes = super().store(dict(pending[:count]), encoder, version, compute_s, device)
            if not size_bytes:
                return total_bytes
            allowance.record_store(size_bytes)
            total_bytes += size_bytes
            del pending[:count]
            count = math.ceil(count * allowance.left_bytes / size_bytes)
        if pending:
            self.report_stop()
        return total_bytes

    def report_stop(self) -> None:
        """Say in the summary that a result was not stored."""
        if not self._has_reported_stop:
            self._has_reported_stop = True
            note = (
                f"stopped storing the results of {self.name} after a quarter of the node's capacity without a "
                "repeated image, and only sampled its lookups; a repeat resumes both"
            )
            record(self._directory, Tally(notes=[note]))


async def _upload(core: ClientCore, put: PutRequest) -> None:
    if core.read_through.is_responsive is not False:
        with suppress(*FAILURES):
            await core.pipeline.run(put)


def close_allowances() -> None:
    """Save the allowances of this process, and forget them."""
    for (_, encoder, version), (allowance, cache) in list(_allowances.items()):
        cache.wait_for_upload()
        if allowance.has_changed:
            cache.save_allowance(encoder, version)
            cache.wait_for_upload()
    _allowances.clear()


@functools.cache
def _register_final_save() -> None:
    """Exit handlers run in reverse order, so this one must be registered after the one that closes the clients."""
    atexit.register(close_allowances)

"""A fake `SyncClient` that stores features in a dict and supports fault injection."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from edgecache import NoNodeAnswers
from edgecache.client import tensors
from edgecache.protocol.features import Features, Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey


class Shelf:
    def __init__(self) -> None:
        self.held: dict[tuple[bytes, str, str], Features] = {}
        self.gets = 0
        self.dies_after = 1 << 30
        """As many more questions are answered."""
        self.answer_s = 0.0

    def stats(self) -> dict[str, Any]:
        self._answer()
        return {}

    def get(self, digest: bytes, *, encoder: str, version: str, exact: bool) -> Features | None:
        self._answer()
        self.gets += 1
        return self.held.get((digest, encoder, version))

    def put(
        self,
        digest: bytes,
        array: Any,
        *,
        encoder: str,
        version: str,
        exact: bool,
        note: Mapping[str, object],
        fill: bool = False,
        deferred: bool = False,
    ) -> int:
        self._answer()
        key = FeatureKey(digest, EncoderIdentity.declared(encoder, version))
        self.held[digest, encoder, version] = Features(
            tensors.convert_features(array), key, 1.0, "bfloat16", Source.MEMORY, "", note=tensors.convert_note(note)
        )
        return 1

    def _answer(self) -> None:
        time.sleep(self.answer_s)
        self.dies_after -= 1
        if self.dies_after < 0:
            raise NoNodeAnswers("it is dead")


def settled() -> None:
    """Wait until all that was made has been handed over."""
    while threads := [thread for thread in threading.enumerate() if thread.name.startswith("edgecache vlm")]:
        for thread in threads:
            with suppress(RuntimeError):  # it is just starting
                thread.join()

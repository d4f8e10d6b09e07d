"""What a library build needs from its workers, and the workers that run on the driver's own machine."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from ...common import system
from ..devices import CPU
from .library_encoder import Entry, EntryEncoder
from .library_inputs import Failure, Hashed, ImageFile, ImageReader

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity


class Workers(Protocol):
    """Hashes and encodes batches of images. Each method raises `EdgeCacheError` if the build cannot go on."""

    concurrency: int
    """The number of batches in flight that keeps every worker busy. It is known after `start`."""

    async def start(self) -> EncoderIdentity:
        """Load the model, and return its identity."""

    async def hash(self, files: Sequence[ImageFile]) -> Sequence[Hashed | Failure]: ...

    async def encode(self, files: Sequence[ImageFile], identity: EncoderIdentity) -> Sequence[Entry | Failure]: ...

    async def close(self) -> None:
        """End the model's processes. This never raises."""


class LocalWorkers:
    """Model processes on this machine: by default one per core, or a single one if they may use a GPU."""

    def __init__(self, spec: str, device: str = CPU, processes: int | None = None) -> None:
        count = processes or (system.cpu_count() if device == CPU else 1)
        # Two single-threaded processes are faster than one with two threads. A GPU needs several to feed it.
        threads = 1 if device == CPU else None
        self.concurrency = 2 * count
        self._reader = ImageReader()
        self._batches = {EntryEncoder(spec, device, threads, self._reader): 0 for _ in range(count)}

    async def start(self) -> EncoderIdentity:
        # The others load when they get work, by which time the first has downloaded the model.
        return await next(iter(self._batches)).identify()

    async def hash(self, files: Sequence[ImageFile]) -> Sequence[Hashed | Failure]:
        return await asyncio.gather(*map(self._reader.hash, files))

    async def encode(self, files: Sequence[ImageFile], identity: EncoderIdentity) -> Sequence[Entry | Failure]:
        encoder = min(self._batches, key=self._batches.__getitem__)
        self._batches[encoder] += 1
        try:
            return await encoder.encode(files, identity)
        finally:
            self._batches[encoder] -= 1

    async def close(self) -> None:
        await asyncio.gather(*(encoder.close() for encoder in self._batches))

"""Loads and unloads the node's own encoders.

The default encoder loads at startup. A secondary encoder loads for its first image, unless its identity depends on its
weights. It then loads briefly at startup too, because requests and members can only ask for an encoder that they know.
"""

from __future__ import annotations

import asyncio
import logging
import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ...protocol.errors import EncoderUnavailable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ...protocol.keys import EncoderIdentity
    from ..catalog.registry import EncoderRegistry
    from ..lookup.encoder_queue import EncoderQueue
    from ..settings import LocalEncoder, SecondaryEncoder
    from ..store.memory.pressure import MemoryReading

# On a node with several encoders, one whose identity is unknown delays other work for at most this long after it starts
# loading. It may be downloading for hours, or hung.
IDENTIFY_WAIT_S = 10.0
# Memory pressure spares an encoder that was used this recently, because it would only be loaded again.
PRESSURE_IDLE_S_MIN = 5.0

_log = logging.getLogger(__name__)


class LocalEncoders:
    """Registers the identities of the node's encoders as they become known, and finds the encoder for a key."""

    def __init__(
        self,
        default: LocalEncoder | None,
        secondary: Sequence[SecondaryEncoder],
        queues: Mapping[LocalEncoder, EncoderQueue],
        registry: EncoderRegistry,
        read_memory: Callable[[], MemoryReading] | None,
    ) -> None:
        """Of several `secondary` encoders with the same name, requests get the first."""
        self._default = default
        self._secondary = secondary
        self._queues = queues
        self._registry = registry
        self._read_memory = read_memory
        self._all: list[LocalEncoder] = [*([] if default is None else [default]), *secondary]
        self._unidentified = list(self._all)
        self._secondary_queues: dict[bytes, EncoderQueue] = {}
        self._loads: dict[LocalEncoder, asyncio.Task[None]] = {}
        self._wait_until: dict[LocalEncoder, float] = {}
        self._register_identified()

    def find_queue(self, digest: bytes) -> EncoderQueue | None:
        """Return the queue of the encoder with the identity `digest`, or None if this node does not run it."""
        if self._default is not None and (own := self._registry.own) is not None and own.digest == digest:
            return self._queues[self._default]
        return self._secondary_queues.get(digest)

    # -- identities ---------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Start the default encoder, and identify the others one at a time to limit the peak memory."""
        if self._default is not None:
            await self._default.start()
        for encoder in self._all:
            if encoder in self._unidentified:
                await self._wait_for([encoder], lambda: False, is_patient=False)
        if self._default is not None:
            try:
                await self.default_identity()
            except EncoderUnavailable as error:
                _log.error("this node cannot encode images%s: %s", " by default" if self._secondary else "", error)

    async def default_identity(self) -> EncoderIdentity | None:
        """Return the default encoder's identity, or None if the node has no encoder.

        Waits for the model to load if necessary. Raises `EncoderUnavailable` if loading fails.
        """
        if self._default is None:
            return None
        description = await self._default.describe()
        self._register_identified()
        return description.identity

    async def identify(self, name: str | None, version: str | None = None, *, is_patient: bool = False) -> None:
        """Wait until this node runs an encoder called `name`, or none of those that are loading can be it.

        A `name` of None matches nothing, so the call waits for all encoders. Unless `is_patient` is set, a node with
        several encoders gives up on each after `IDENTIFY_WAIT_S`.
        """
        if self._may_gain(name, version):
            await self._wait_for(list(self._unidentified), lambda: not self._may_gain(name, version), is_patient)

    def must_wait(self, name: str | None, version: str | None, *, is_patient: bool = False) -> bool:
        """Return whether `identify` would wait for an encoder that has not already failed."""
        return self._may_gain(name, version) and any(
            (each not in self._loads or not self._loads[each].done())
            and (is_patient or asyncio.get_running_loop().time() < self._wait_until.get(each, math.inf))
            for each in self._unidentified
        )

    def _may_gain(self, name: str | None, version: str | None = None) -> bool:
        """Return whether no local encoder has `name` and `version` yet, but one has not been identified."""
        return bool(self._unidentified) and not any(
            own.name == name and (version in (None, own.version) or own.is_spelled(version))
            for own in self._registry.local
        )

    def explain_unidentified(self) -> str:
        """Return the state of each secondary encoder whose name is unknown, or an empty string if there is none."""
        return "; ".join(f"{each.spec}: {each.status['state']}" for each in self._secondary if each.known is None)

    async def _wait_for(self, encoders: Sequence[LocalEncoder], is_done: Callable[[], bool], is_patient: bool) -> None:
        """Load `encoders` until `is_done()`, or until each has been identified, has failed or is overdue."""
        now = asyncio.get_running_loop().time
        for encoder in encoders:
            if encoder not in self._loads or self._loads[encoder].done():
                self._loads[encoder] = asyncio.ensure_future(self._describe(encoder))
            self._wait_until.setdefault(encoder, now() + IDENTIFY_WAIT_S if self._secondary else math.inf)
        deadlines = {self._loads[each]: math.inf if is_patient else self._wait_until[each] for each in encoders}
        while not is_done() and (loads := {t: at for t, at in deadlines.items() if not t.done() and at > now()}):
            remaining_s = min(loads.values()) - now()
            timeout_s = None if remaining_s == math.inf else remaining_s
            await asyncio.wait(loads, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)

    async def _describe(self, encoder: LocalEncoder) -> None:
        with suppress(EncoderUnavailable):  # The worker logs the failure, and the health model reports it.
            await encoder.describe()
        self._register_identified()

    def _register_identified(self) -> None:
        """Register the identities that have become known since the last call."""
        if all(encoder.known is None for encoder in self._unidentified):
            return
        self._unidentified = [encoder for encoder in self._unidentified if encoder.known is None]
        if self._default is not None and (known := self._default.known) is not None:
            self._registry.set_local(known.identity, known.shape)
        described = [(each.known, self._queues[each]) for each in self._secondary if each.known is not None]
        self._secondary_queues = {known.identity.digest: queue for known, queue in reversed(described)}
        self._registry.set_secondary({known.identity: known.shape for known, _ in described})

    # -- upkeep -------------------------------------------------------------------------------------------------

    def poll(self) -> None:
        """Notice encoders that loaded on a retry, and unload the longest idle one if memory is short.

        Call this every second.
        """
        self._register_identified()
        idle = [encoder for encoder in self._secondary if encoder.idle_for_s >= PRESSURE_IDLE_S_MIN]
        if idle and self._read_memory is not None and self._read_memory().is_short:
            max(idle, key=lambda encoder: encoder.idle_for_s).unload()

    async def close(self) -> None:
        await asyncio.gather(*(encoder.close() for encoder in self._all))
        for task in self._loads.values():
            task.cancel()
        await asyncio.gather(*self._loads.values(), return_exceptions=True)

    # -- status -------------------------------------------------------------------------------------------------

    @property
    def state(self) -> str:
        """The state of the default encoder for `/readyz`, unless the health model reports an issue."""
        return "none" if self._default is None else "known" if self._registry.own is not None else "loading"

    @property
    def status(self) -> dict[str, str] | None:
        """The state, runtime and device of the default encoder, or None if the node has none."""
        return None if self._default is None else self._default.status

    def describe_secondary(self) -> list[dict[str, Any]]:
        """Return each secondary encoder as `api.SecondaryEncoderStatus` JSON."""
        rows: list[dict[str, Any]] = []
        for each in self._secondary:
            name = None if each.known is None else self._registry.display_name(each.known.identity)
            encode_s = self._queues[each].costs.encode_s(0)
            rows.append({**each.status, "spec": each.spec, "encoder": name, "encode_ms": encode_s and 1000 * encode_s})
        return rows

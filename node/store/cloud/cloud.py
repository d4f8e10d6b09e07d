"""The cloud as the last tier: nodes read it when no nearer tier or peer has the features, and write in the background.

    get      answers from waiting writes; does not ask again for a key that was missing a moment ago
    put      waits in a bounded queue (queue.py) for its turn to be written
    remove   waits there too, ahead of all puts

A cloud is far, slow, and sometimes down. A breaker stops requests to a failing one, writes wait for it, and nothing
nearby waits for either. The node decides when to ask: `pays` says whether it is worth it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections import OrderedDict, deque
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from ....common.network.breaker import Breaker, BreakerState
from ....common.objectstore.objects import AccessDenied, ObjectStoreError, Refused
from ....protocol.keys import PACKED_KEY_BYTES, EncoderIdentity
from ....protocol.payload import Label, read_label
from .queue import Kind, Write, WriteQueue
from .worth import CloudWorth

if TYPE_CHECKING:
    from ....common.objectstore.objects import Buffer

# A longer read counts as a failure: its caller has gone by then. It may continue for the next caller.
SLOW_S = 5.0
READ_TIMEOUT_S = 30.0
WRITE_TIMEOUT_S = 30.0  # plus the time that the bytes take on a slow uplink
UPLINK_BYTES_PER_S = 50_000
WRITERS = 4
# Between one writer's attempts while the breaker is still closed.
RETRY_S = 0.5
# A missing key is not asked for again so soon: if a node made it meanwhile, a peer would have it.
MISSING_S = 60.0
MISSING_MAX = 16_384
# The longest wait for writes when the node stops, while the cloud answers.
CLOSE_TIMEOUT_S = 5.0
# A cloud that now answers and now does not gets a line in the log so often at most.
TELL_EVERY_S = 60.0

_T = TypeVar("_T")

_log = logging.getLogger(__name__)


class Remote(Protocol):
    """A place that keeps features far away. Its methods raise ObjectStoreError if they cannot answer now."""

    def is_known(self, key: bytes) -> bool:
        """Whether it surely has `key`, as far as known without asking."""

    async def get(self, key: bytes) -> Buffer | None:
        """The bytes of `key`; None if it is not there."""

    async def has(self, key: bytes) -> bool:
        """Whether `key` is there."""

    async def encoders(self) -> list[EncoderIdentity]:
        """The encoders of its features, as far as it can list them."""

    async def has_encoder(self, encoder: bytes) -> bool:
        """Whether it has features of an encoder, by the digest of its identity."""

    async def put(self, key: bytes, data: memoryview, age_s: float, *, must_replace: bool) -> bool:
        """Write data that this node got `age_s` ago; False if there was no need to.

        `must_replace`: data already under `key` is older, and would be wrong.
        """

    async def remove(self, keys: Sequence[bytes]) -> int:
        """Remove keys; the number found."""

    async def remove_image(self, digest: bytes) -> int:
        """Remove every key of an image; the number found."""

    async def remove_encoder(self, encoder: bytes) -> int:
        """Remove all features of an encoder, by the digest of its identity; the number found."""

    async def remove_shadowed(self, key: bytes, current: memoryview) -> None:
        """Delete any other object of `key`, given the `current` one. An interrupted put can leave two."""

    async def purge(self, encoder: bytes, is_obsolete: Callable[[Label], bool]) -> int:
        """Remove an encoder's features whose labels match, and return their number."""

    async def close(self) -> None:
        """Cancel what is under way, and close."""


class CloudTier:
    """One remote as a `Tier`. It never claims to hold a key: other nodes change the contents without notice."""

    capacity_bytes = 0
    used_bytes = 0

    def __init__(self, remote: Remote, *, now: Callable[[], float], rng: random.Random, queue: WriteQueue) -> None:
        self.uploads = 0
        self.uploads_skipped = 0
        self.removals = 0
        self.write_failures = 0
        self.denials = 0
        self.breaker = Breaker(rng)
        self.on_written: Callable[[Write], None] = lambda write: None
        self.on_withdrawn: Callable[[bytes], None] = lambda name: None
        self.trouble = ""
        """Why the last request failed; empty after a success."""
        self._told = ""  # the trouble that the log has
        self._tell_at = 0.0
        self._known_here: Callable[[], Iterable[EncoderIdentity]] = tuple
        self._remote = remote
        self._now = now
        self._rng = rng
        self._queue = queue
        self._worth = CloudWorth()
        self._missing: OrderedDict[bytes, float] = OrderedDict()
        self._encoders: list[EncoderIdentity] = []  # as listed at `_encoders_at`
        self._encoders_at = -math.inf
        self._asking_encoders = asyncio.Lock()
        self._removals: dict[Write, asyncio.Future[int]] = {}
        self._waiting: deque[asyncio.Future[None]] = deque()  # writers with nothing to write
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._is_closed = False
        self._writers = [asyncio.ensure_future(self._write_on()) for _ in range(WRITERS)]

    # -- answers without the cloud ------------------------------------------------------------------------------

    def __len__(self) -> int:
        return 0

    def __contains__(self, key: object) -> bool:
        return False

    def __iter__(self) -> Iterator[bytes]:
        return iter(())

    def keys_of_image(self, digest: bytes) -> list[bytes]:
        """Always empty: no keys are known here."""
        return []

    @property
    def queued_bytes(self) -> int:
        """Bytes waiting to be written or being written."""
        return self._queue.queued_bytes

    @property
    def is_degraded(self) -> bool:
        """Whether its latest answers are missing."""
        return self.breaker.state is not BreakerState.CLOSED

    @property
    def is_available(self) -> bool:
        """Whether the circuit breaker would let a request through."""
        return self.breaker.would_allow(self._now())

    def is_queued(self, name: bytes) -> bool:
        """Return whether a change to a key or an image is waiting or in flight."""
        return self._queue.pending(name) is not None

    def counters(self) -> dict[str, Any]:
        """Its counters, for GET /v1/stats."""
        return {
            "state": str(self.breaker.state),
            "degraded": int(self.is_degraded),
            "trouble": self.trouble,
            "breaker_opened": self.breaker.times_opened,
            "queued": len(self._queue),
            "uploads": self.uploads,
            "uploads_skipped": self.uploads_skipped,
            "uploads_dropped": self._queue.dropped_puts,
            "removals": self.removals,
            "removals_dropped": self._queue.dropped_removals,
            "write_failures": self.write_failures,
        }

    # -- reading ------------------------------------------------------------------------------------------------

    def pays(self, key: bytes, instead_s: float | None) -> bool:
        """Whether to ask for `key`. `instead_s`: the time to encode the image instead; None without an image."""
        if (write := self._queue.pending(key)) is not None:
            return write.kind is Kind.PUT
        now = self._now()
        if self._is_missing(key, now) or not self.breaker.would_allow(now):
            return False
        return instead_s is None or self._worth.pays(now, instead_s, is_known=self._remote.is_known(key))

    def lacks(self, key: bytes) -> bool:
        """Whether the cloud answered within the last minute that it lacks `key`, or this node is about to remove it."""
        if (write := self._queue.pending(key)) is not None:
            return write.kind is not Kind.PUT
        return self._is_missing(key, self._now())

    @property
    def miss_s(self) -> float:
        """The expected time until the cloud answers that it lacks a key."""
        return self._worth.miss_s(self._now())

    async def get(self, key: bytes, *, is_fresh: bool = False) -> Buffer | None:
        """The unchecked bytes of `key`; None if it is not there. OSError if the cloud cannot answer now."""
        if (write := self._queue.pending(key)) is not None:
            return write.data
        if not is_fresh and self._is_missing(key, self._now()):
            return None
        data = await self._answer(self._remote.get(key))
        if data is None and self._queue.pending(key) is None:
            self.mark_missing(key)
        return data

    def mark_missing(self, key: bytes) -> None:
        """Treat `key` as absent for `MISSING_S`."""
        self._missing[key] = self._now()
        if len(self._missing) > MISSING_MAX:
            self._missing.popitem(last=False)

    async def has(self, key: bytes) -> bool:
        """Whether `key` is there; OSError if the cloud cannot answer now."""
        if (write := self._queue.pending(key)) is not None:
            return write.kind is Kind.PUT
        return not self._is_missing(key, self._now()) and await self._answer(self._remote.has(key))

    async def encoders(self, *, is_fresh: bool = False) -> list[EncoderIdentity]:
        """The encoders of its features, as far as it can list them; the list may be a moment old. OSError."""
        async with self._asking_encoders:  # callers that ask meanwhile share the answer
            if is_fresh or self._now() - self._encoders_at >= MISSING_S:
                self._encoders = await self._answer(self._remote.encoders())
                self._encoders_at = self._now()
            return self._encoders

    async def has_encoder(self, encoder: bytes) -> bool:
        """Whether it has features of an encoder, by the digest of its identity; OSError."""
        return await self._answer(self._remote.has_encoder(encoder))

    async def _answer(self, question: Coroutine[Any, Any, _T]) -> _T:
        """The remote's answer, if the breaker allows the question; reports the outcome to the breaker."""
        started = self._now()
        if not self.breaker.allows(started):
            question.close()
            raise ObjectStoreError("the cloud has failed too often recently")
        reading = asyncio.ensure_future(question)
        try:
            done, _ = await asyncio.wait({reading}, timeout=SLOW_S)
            if not done:
                self._failed(TimeoutError(f"no answer within {SLOW_S:g} s"))
            answer = await asyncio.wait_for(reading, READ_TIMEOUT_S - SLOW_S)
        except (OSError, TimeoutError) as error:
            self._worth.gave_up(self._now(), self._now() - started)
            if done:
                self._failed(error)
            raise ObjectStoreError(f"the cloud: {str(error) or 'no answer'}") from None
        except BaseException:  # usually cancelled; whatever it is, a trial that never ends would be the last one
            reading.cancel()
            self._worth.gave_up(self._now(), self._now() - started)
            self.breaker.gave_up(self._now())
            raise
        now = self._now()
        if done:
            self._succeeded()
        self._worth.answered(now, now - started, is_hit=bool(answer))
        return answer

    def _failed(self, error: OSError) -> None:
        """Count a failure and log the reason: a refusal at once, since it stays; silence once the breaker opens."""
        now = self._now()
        self.breaker.failed(now)
        self.trouble = str(error) or "no answer"
        is_refusal = isinstance(error, Refused)
        is_news = self.trouble != self._told if is_refusal else self.is_degraded and not self._told
        if is_news and now >= self._tell_at:
            self._told, self._tell_at = self.trouble, now + TELL_EVERY_S
            what = "refuses" if is_refusal else "does not answer"
            _log.warning("degraded: the cloud %s (%s): writes wait", what, self.trouble)

    def _succeeded(self) -> None:
        self.trouble = ""
        self.breaker.succeeded()
        if self._told:
            self._told = ""
            _log.info("the cloud answers again")

    def _is_missing(self, key: bytes, now: float) -> bool:
        since = self._missing.get(key)
        if since is not None and now - since > MISSING_S:
            del self._missing[key]
            return False
        return since is not None

    # -- writing ------------------------------------------------------------------------------------------------

    def put(self, key: bytes, data: memoryview) -> bool:
        """Write `data` under `key` when its turn comes; False if it is larger than the whole queue."""
        self._missing.pop(key, None)
        must_replace = read_label(data).stamp > 0
        is_taken = not self._is_closed and self._queue.put(key, data, self._now(), must_replace=must_replace)
        self._woken()
        return is_taken

    def remove(self, key: bytes) -> bool:
        """Remove `key` in the background; until then this node no longer answers with it."""
        self._queue.remove(Kind.REMOVE, key)
        self._woken()
        return False

    def remove_image(self, digest: bytes) -> int:
        """Remove every key of an image, like `remove`."""
        self._queue.remove(Kind.REMOVE_IMAGE, digest)
        self._woken()
        return 0

    def remove_encoder(self, encoder: bytes) -> None:
        """Remove all features of an encoder, like `remove`."""
        self._queue.remove(Kind.REMOVE_ENCODER, encoder)
        self._woken()

    async def remove_now(self, names: Sequence[bytes], timeout_s: float, stamp: int = 0) -> int:
        """Remove keys (64 bytes) and images (32 bytes), waiting at most `timeout_s`; the number found by then.

        The rest goes on in the background.
        """
        waiting: dict[Write, asyncio.Future[int]] = {}
        for name in names:
            kind = Kind.REMOVE if len(name) == PACKED_KEY_BYTES else Kind.REMOVE_IMAGE
            waiting[self._queue.remove(kind, name, stamp)] = asyncio.get_running_loop().create_future()
        self._removals |= waiting
        self._woken()
        try:
            if waiting and self.breaker.would_allow(self._now()):
                await asyncio.wait(waiting.values(), timeout=timeout_s)
        finally:
            for write in waiting:
                self._removals.pop(write, None)
        return sum(future.result() for future in waiting.values() if future.done())

    async def purge(self, encoder: bytes, is_obsolete: Callable[[Label], bool]) -> None:
        """Delete an encoder's objects whose labels match. This bypasses the queue, since it can take minutes."""
        with self._counting_denials():
            removed = await self._remote.purge(encoder, is_obsolete)
        self.removals += removed

    async def remove_shadowed(self, key: bytes, current: memoryview) -> None:
        """Delete any other object of `key`, given the `current` one. An interrupted put can leave two."""
        with self._counting_denials():
            await self._remote.remove_shadowed(key, current)

    @contextmanager
    def _counting_denials(self) -> Iterator[None]:
        try:
            yield
        except OSError:
            self.denials += 1
            raise

    def use_names_of(self, known: Callable[[], Iterable[EncoderIdentity]]) -> None:
        """Use the encoders that `known` returns if the cloud does not permit this node to list its own."""
        self._known_here = known

    def withdraw(self, name: bytes) -> None:
        """Cancel waiting writes of `name`, a key or an image: another node removes what is in the cloud."""
        self._missing.pop(name, None)
        self._queue.withdraw(name)
        self.on_withdrawn(name)
        self._woken()

    async def flush(self) -> bool:
        """Wait until all waiting writes are done; False if the cloud takes none now."""
        while not self._is_idle.is_set():
            if self.is_degraded:
                return False
            try:
                async with asyncio.timeout(RETRY_S):
                    await self._is_idle.wait()
            except TimeoutError:
                continue
        return True

    async def close(self) -> None:
        """Write what the cloud takes within a few seconds, and close."""
        if self._is_closed:
            return
        self._is_closed = True
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                await self.flush()
        except TimeoutError:
            pass
        if len(self._queue):
            _log.warning("%d writes to the cloud were not done", len(self._queue))
        for writer in self._writers:
            writer.cancel()
        await asyncio.gather(*self._writers, return_exceptions=True)
        await self._remote.close()

    # -- the writers --------------------------------------------------------------------------------------------

    def _woken(self) -> None:
        if len(self._queue):
            self._is_idle.clear()
            self._wake_one()

    def _wake_one(self) -> None:
        """Wake one writer to look for work; the others would find it taken."""
        while self._waiting:
            if not (waiting := self._waiting.popleft()).done():
                waiting.set_result(None)
                return

    async def _write_on(self) -> None:
        """Write one thing after another, as long as there is work and the cloud takes it."""
        while True:
            now = self._now()
            if len(self._queue) and not self.breaker.would_allow(now):
                await asyncio.sleep(max(RETRY_S * self._rng.uniform(0.5, 1.0), self.breaker.deadline() - now))
                continue
            writes = self._queue.take()
            if not writes:  # all that is left is under way, or waits for that
                if not len(self._queue):
                    self._is_idle.set()
                waiting = asyncio.get_running_loop().create_future()
                self._waiting.append(waiting)
                await waiting
                continue
            self.breaker.allows(now)  # True, as checked above; if this is the trial, it is now this writer's
            if await self._write(writes):
                while self._waiting and len(self._queue):  # some work may have waited for these writes
                    self._wake_one()
            else:
                await asyncio.sleep(RETRY_S * self._rng.uniform(0.5, 1.5))

    async def _write(self, writes: list[Write]) -> bool:
        """Carry out writes from the queue; whether that worked."""
        nbytes = sum(write.nbytes for write in writes)
        try:
            async with asyncio.timeout(WRITE_TIMEOUT_S + nbytes / UPLINK_BYTES_PER_S):
                found = await self._do(writes)
        except asyncio.CancelledError:
            self.breaker.gave_up(self._now())
            self._queue.failed(writes)
            raise
        except AccessDenied:  # the missing permission is logged where it is known; reads may still work
            self.breaker.gave_up(self._now())
            self.write_failures += 1
            self.denials += 1
            self._queue.refused(writes)
            if writes[0].kind is Kind.REMOVE_ENCODER:  # Outdated versions are never served, so do not retry.
                self.on_written(writes[0])
            self._report_removals(writes, 0)
            return True
        except OSError as error:
            self._failed(error)
            self.write_failures += 1
            self._queue.failed(writes, is_out=self.is_degraded)
            return False
        except Exception:  # a damaged payload or another fault of this node, so another attempt cannot help
            self.denials += 1
            _log.exception("given up: %s of %d bytes in the cloud", writes[0].kind, nbytes)
            self.breaker.gave_up(self._now())
            self._queue.done(writes)
            return True
        self._succeeded()
        self._queue.done(writes)
        for write in writes:
            self.on_written(write)
        self._report_removals(writes, found)
        return True

    def _report_removals(self, writes: list[Write], found: int) -> None:
        """Tell callers that wait for these removals that they are done."""
        for write in writes:
            if (waiter := self._removals.pop(write, None)) is not None and not waiter.done():
                waiter.set_result(found)
                found = 0  # counted together, so reported once

    async def _do(self, writes: list[Write]) -> int:
        first = writes[0]
        match first.kind:
            case Kind.PUT:
                assert first.data is not None
                age_s = self._now() - first.since
                if await self._remote.put(first.name, first.data, age_s, must_replace=first.must_replace):
                    self.uploads += 1
                else:
                    self.uploads_skipped += 1
                return 0
            case Kind.REMOVE:
                found = await self._remote.remove([write.name for write in writes])
            case Kind.REMOVE_IMAGE:
                found = await self._remove_image(first.name)
            case Kind.REMOVE_ENCODER:
                found = await self._remote.remove_encoder(first.name)
        self.removals += found
        return found

    async def _remove_image(self, digest: bytes) -> int:
        try:
            return await self._remote.remove_image(digest)
        except AccessDenied:  # the cloud will not list encoders, so try those known here
            return await self._remote.remove([digest + encoder.digest for encoder in self._known_here()])

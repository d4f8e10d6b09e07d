"""The queue of one local encoder, which has two priorities and serves every device alike.

An interactive image goes straight to the encoder. A bulk image waits here until a lane is free, so that it never gets
in front of one. The devices that have bulk images waiting take turns.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from typing import TYPE_CHECKING, NamedTuple, Protocol

from ...compat import aio
from ...protocol.errors import EncoderBusy, ImageError
from ...protocol.texts import is_text
from ..peers.cost_model import SampleWindow
from ..peers.offer_table import ROUND_DEFAULT_S, Offer, stall_limit_s

if TYPE_CHECKING:
    from collections.abc import Callable

    import numpy as np
    from numpy.typing import NDArray

    from ..peers.cost_model import CostModel

BULK_WAITING_MAX = 512
# Once this many interactive images have overtaken the bulk work, one bulk image joins their queue.
OVERTAKES_MAX = 4
# Offers use only the latest encodes, so that they show throttling at once.
ROUND_SAMPLES = 5
# A device that has become slow gets no more images to measure, so it goes back to its usual speed after this time.
ROUND_SAMPLES_TTL_S = 30.0


class Encoder(Protocol):
    """A local encoder, which runs outside the event loop."""

    async def encode(self, image: bytes) -> NDArray[np.float32]:
        """Return the features of `image` with shape (tokens, dim). Cancellation stops the encoder if possible.

        Raises `ImageError` for an invalid image, or `EncoderUnavailable` if the encoder cannot run now.
        """

    @property
    def lanes(self) -> int:
        """The number of concurrent images that keep the encoder fully busy."""

    @property
    def is_finishing(self) -> bool:
        """Whether a canceled encode is still running and would delay the next one."""


class Ticket(NamedTuple):
    """The priority, sender and deadline of an encode request."""

    is_bulk: bool = False
    sender: str = ""
    """The ID of the delegating node, or empty for a request that bypassed the delegator."""
    expires_at: float | None = None
    """The request's deadline, in event loop time."""


INTERACTIVE = Ticket()


class EncoderQueue:
    """Admits images to an encoder by priority, and records their encode times in `costs`."""

    def __init__(
        self, encoder: Encoder, costs: CostModel, now: Callable[[], float], record_refusal: Callable[[str], None]
    ) -> None:
        """`record_refusal` receives the reason whenever an image is turned away for lack of capacity."""
        self.costs = costs
        self.record_refusal = record_refusal
        self._encoder = encoder
        self._now = now
        self._admitted: Counter[str] = Counter()  # The images in the encoder, by sender.
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}  # Bulk images by sender. The first sender is next.
        self._overtakes = 0
        self._rounds = SampleWindow(ROUND_SAMPLES)
        self._finished_at = -math.inf
        self._advanced_at = 0.0  # When an image last got its result, or found the encoder empty.

    @property
    def lanes(self) -> int:
        return self._encoder.lanes

    @property
    def depth(self) -> int:
        """The number of images in the encoder, including a canceled one. An interactive image waits only for these."""
        return self._admitted.total() or int(self._encoder.is_finishing)

    @property
    def has_encoded(self) -> bool:
        return self._finished_at > -math.inf

    @property
    def stalled_s(self) -> float:
        """The time since the encoder's last result if that is far longer than usual, or else 0."""
        waited_s = self._now() - self._advanced_at if self._admitted else 0.0
        return waited_s if waited_s > stall_limit_s(self.costs.encode_s(0), self.lanes) else 0.0

    def make_offer(self, sender: str, free_bytes: int) -> Offer:
        """Return the encoder's speed, and how long the images of others would delay one from `sender`."""
        round_s = self._rounds.quantile(0.5) if self._has_recent_rounds else self.costs.encode_s(self.lanes - 1)
        encode_s = self.costs.encode_s(0) or round_s
        if self._admitted and (stalled_s := self._now() - self._advanced_at) > (round_s or ROUND_DEFAULT_S):
            round_s = stalled_s
        turns = len(self._waiting.get(sender, ())) + self.lanes
        bulk_ahead = sum(min(len(images), turns) for other, images in self._waiting.items() if other != sender)
        per_image_s = (round_s or 0.0) / self.lanes
        return Offer(
            wait_s=(self.depth - self._admitted[sender]) * per_image_s,
            encode_s=encode_s,
            free_bytes=free_bytes,
            lanes=self.lanes,
            round_s=round_s,
            bulk_wait_s=bulk_ahead * per_image_s,
        )

    async def encode(self, image: bytes, ticket: Ticket) -> NDArray[np.float32]:
        """Return the features of `image`, or raise as `Encoder.encode` does."""
        try:
            features = await self._encode_until_expiry(image, ticket)
        except EncoderBusy as error:
            self.record_refusal(str(error))
            raise
        if self._admitted:
            await asyncio.sleep(0)  # Let the next image take the free lane before the caller quantizes this one.
        return features

    async def _encode_until_expiry(self, image: bytes, ticket: Ticket) -> NDArray[np.float32]:
        try:
            async with aio.timeout_at(ticket.expires_at) as timeout:
                await self._enter(ticket)
                try:
                    return await self._encode_timed(image)
                finally:
                    self._leave(ticket)
        except TimeoutError:
            if not timeout.expired():
                raise
            raise EncoderBusy("an image was still in the queue when its sender gave up") from None

    async def _encode_timed(self, image: bytes) -> NDArray[np.float32]:
        began, lanes = self._now(), self.lanes
        ahead = self._admitted.total() - 1 or int(self._encoder.is_finishing)
        is_loaded = self.has_encoded
        try:
            features = await self._encoder.encode(image)
        except ImageError:
            self._advanced_at = self._now()
            raise
        self._advanced_at = self._now()
        if is_text(image):  # Texts encode much faster and would skew the estimate for images.
            return features
        elapsed_s, rounds = self._now() - began, 1 + ahead // lanes
        self.costs.record_encode(elapsed_s, ahead)
        if not self._has_recent_rounds:
            self._rounds = SampleWindow(ROUND_SAMPLES)
        if is_loaded and elapsed_s / rounds <= stall_limit_s(
            self.costs.encode_s(0), lanes
        ):  # Not a stall that is over.
            self._rounds.add(elapsed_s / rounds)
        self._finished_at = self._now()
        return features

    @property
    def _has_recent_rounds(self) -> bool:
        return self._now() - self._finished_at < ROUND_SAMPLES_TTL_S

    async def _enter(self, ticket: Ticket) -> None:
        """Acquire an encoder slot, waiting if the request is bulk. Release it with `_leave`."""
        if not self._admitted:
            self._advanced_at = self._now()
        if not ticket.is_bulk:
            self._admitted[ticket.sender] += 1
            return
        if sum(map(len, self._waiting.values())) >= BULK_WAITING_MAX:
            raise EncoderBusy(f"{BULK_WAITING_MAX} bulk images are queued for the encoder, which is the limit")
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting = self._waiting.setdefault(ticket.sender, deque())
        waiting.append(turn)
        self._admit_bulk()
        try:
            await asyncio.shield(turn)
        except asyncio.CancelledError:
            if turn.done():
                self._leave(ticket)
            elif len(waiting) == 1:
                del self._waiting[ticket.sender]
            else:
                waiting.remove(turn)
            raise

    def _leave(self, ticket: Ticket) -> None:
        self._admitted[ticket.sender] -= 1
        if not self._admitted[ticket.sender]:
            del self._admitted[ticket.sender]
        if self._waiting and not ticket.is_bulk:
            self._overtakes += 1
        self._admit_bulk()

    def _admit_bulk(self) -> None:
        while self._waiting and (self._admitted.total() < self.lanes or self._overtakes >= OVERTAKES_MAX):
            sender = next(iter(self._waiting))
            waiting = self._waiting.pop(sender)
            waiting.popleft().set_result(None)
            if waiting:
                self._waiting[sender] = waiting
            self._admitted[sender] += 1
            self._overtakes = 0

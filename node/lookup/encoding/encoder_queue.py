"""The queue of one local encoder, which works for the callers that are still waiting.

An image enters the encoder only when a lane is free or about to be, and no departure cancels it there. Until then, it
has one of three priorities:

1. Interactive images, in the order of `waiting_line.py`. One that would miss its caller's deadline is refused.
2. Bulk images, which also get every fifth turn. The devices that sent them take turns.
3. Abandoned images, whose callers have left. They wait for an idle encoder, unless their room is needed first.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import deque
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from statistics import median_low
from typing import TYPE_CHECKING, Protocol

from ....common.lane_handover import hand_over_with
from ....common.transfer_progress import TransferProgress, follow_progress
from ....compat import aio
from ....protocol.errors import EncoderBusy, EncoderOverloaded, ImageError
from ....protocol.texts import is_text
from ...peers.cost_model import SampleWindow
from ...peers.peers import STALL_MIN_S, Offer, stall_limit_s
from ...peers.work_sharing.offer_table import ROUND_DEFAULT_S
from ..tickets import Abandoned, Callers, ImageMemory, Ticket
from .waiting_line import Place, WaitingLine

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence

    import numpy as np
    from numpy.typing import NDArray

    from ...peers.cost_model import CostModel

# These two limit the interactive and the abandoned images together.
WAITING_IMAGES_MAX = 64
WAITING_BYTES_MAX = 256 << 20
BULK_WAITING_MAX = 512
# Once this many interactive images have overtaken the bulk work, a bulk image gets the next lane.
OVERTAKES_MAX = 4
# Offers use only the latest encodes, so that they show throttling at once.
ROUND_SAMPLES = 5
# A device that has become slow gets no more images to measure, so it goes back to its usual speed after this time.
ROUND_SAMPLES_TTL_S = 30.0
ROUND_SAMPLES_MIN = 3  # The median of fewer may be one unusual image.
# A long line multiplies any error, so a speed applies to it only after lasting for most of this many rounds.
SUSTAINED_ROUNDS = 9
# An image is accepted only with this fraction of a round to spare, for its replication and its response.
SPARE_ROUNDS = 0.2
# A line that never empties adds no throughput, and fills up to the deadlines. A slow link or a busy client would then
# make every result late, so an image must have this fraction of its patience to spare. As in CoDel, bursts are exempt.
STANDING_SPARE_FRACTION = 0.25
# A program that sends one image after another leaves shorter gaps, which an abandoned image must not take.
IDLE_AFTER_S = 0.25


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


class EncoderQueue:
    """Admits images to an encoder by priority, and records their encode times in `costs`."""

    def __init__(
        self,
        encoder: Encoder,
        costs: CostModel,
        now: Callable[[], float],
        record_refusal: Callable[[str], None],
        is_loaded: Callable[[], bool] = lambda: True,
        is_tiled: Callable[[], bool] = lambda: False,
    ) -> None:
        """`record_refusal` receives the reason whenever an image goes unanswered for lack of capacity."""
        self.costs = costs
        self.record_refusal = record_refusal
        self.progress = TransferProgress()
        """When a tiled encoder last advanced within an image. Every request that waits for it follows this."""
        self._encoder = encoder
        self._now = now
        self._is_loaded = is_loaded
        self._is_tiled = is_tiled
        self._is_loading = False  # Whether the next result has had to wait for the model.
        self._running: dict[Place, float] = {}  # The images in the encoder, and when each entered it.
        self._line = WaitingLine(random.Random(0))
        self._bulk: dict[str, deque[Place]] = {}  # By sender. The first sender is next.
        self._abandoned: list[Place] = []
        self._turns: dict[Place, asyncio.Future[Exception | None]] = {}  # One for each image that waits.
        self._resumed: Place | None = None  # The abandoned image whose lookup is running again.
        self._idle_timer: asyncio.TimerHandle | None = None
        self._wanted_at = 0.0  # When the last image that still had a caller left the queue or the encoder.
        self._refusing_since = math.inf  # The first refusal since the encoder was last idle.
        self._overtakes = 0
        self._rounds = SampleWindow(ROUND_SAMPLES)
        self._history_s: deque[float] = deque(maxlen=WAITING_IMAGES_MAX)  # The latest rounds, however old.
        self._finished_at = -math.inf
        self._advanced_at = 0.0  # When an image last got its result, or found the encoder empty.

    @property
    def lanes(self) -> int:
        return self._encoder.lanes

    @property
    def depth(self) -> int:
        """The number of images that an interactive one may have to wait for, including a canceled one."""
        return len(self._running) + len(self._line.places) or int(self._encoder.is_finishing)

    @property
    def is_losing_callers(self) -> bool:
        """Whether callers keep giving up, so that a new image is worth more than one that has waited."""
        return self._line.is_losing_callers(self._now())

    @property
    def has_encoded(self) -> bool:
        return self._finished_at > -math.inf

    @property
    def silent_s(self) -> float:
        """The time since the encoder's last result or progress, or 0 if it is idle."""
        return self._now() - max(self._advanced_at, self.progress.last_at()) if self._running else 0.0

    @property
    def stall_limit_s(self) -> float:
        """The longest normal silence. An untiled encoder is silent for a whole image."""
        return STALL_MIN_S if self._is_tiled() else stall_limit_s(self.costs.encode_s(0), self.lanes)

    @property
    def stalled_s(self) -> float:
        """`silent_s` if that is far longer than usual, or else 0."""
        silent_s = self.silent_s
        return silent_s if silent_s > self.stall_limit_s else 0.0

    def has_advanced(self, since: float) -> bool:
        """Return whether the encoder has finished an image or a part of one after `since`, or has none to finish."""
        return not self._running or max(self._finished_at, self.progress.last_at()) > since

    def make_offer(self, sender: str, free_bytes: int) -> Offer:
        """Return the encoder's speed, and how long the images of others would delay one from `sender`."""
        round_s = self._rounds.quantile(0.5) if self._has_recent_rounds else self.costs.encode_s(self.lanes - 1)
        encode_s = self.costs.encode_s(0) or round_s
        silent_s = self.silent_s
        if self._is_loading:
            silent_s = self.stalled_s  # Loading says nothing about the speed, but senders must notice if it hangs.
        if silent_s > (round_s or ROUND_DEFAULT_S):
            round_s = silent_s
        turns = len(self._bulk.get(sender, ())) + self.lanes
        bulk_ahead = sum(min(len(images), turns) for other, images in self._bulk.items() if other != sender)
        per_image_s = (round_s or 0.0) / self.lanes
        own_count = sum(place.ticket.sender == sender for place in (*self._running, *self._line.places))
        return Offer(
            wait_s=(self.depth - own_count) * per_image_s,
            encode_s=encode_s,
            free_bytes=free_bytes,
            lanes=self.lanes,
            round_s=round_s,
            bulk_wait_s=bulk_ahead * per_image_s,
            silent_s=self.silent_s if self._is_tiled() else None,  # Senders that get this do not hedge a late image.
        )

    async def encode(self, image: bytes, ticket: Ticket) -> NDArray[np.float32]:
        """Return the features of `image`, or raise as `Encoder.encode` does.

        Raises:
            EncoderBusy: If the queue is full.
            EncoderOverloaded: If the result would come too late for its callers.
            Abandoned: If the callers leave before the image has started. Continue with `wait_until_idle`.
        """
        try:
            with follow_progress(self.progress.last_at):
                features = await self._encode_until_expiry(image, ticket)
        except EncoderBusy as error:
            self.record_refusal(str(error))
            raise
        if self._running:
            await asyncio.sleep(0)  # Let the next image take the free lane before the caller quantizes this one.
        return features

    @asynccontextmanager
    async def wait_until_idle(self, image: bytes, ticket: Ticket) -> AsyncIterator[None]:
        """Hold an abandoned image until the encoder is idle or a caller returns. Retry its lookup in this block.

        Raises `EncoderOverloaded` if another request needs its memory or its slot first.
        """
        place = self._create_place(image, ticket)
        try:
            if place.callers.have_left:
                self._abandoned.append(place)
                with place.callers.watch(partial(self._end_wait, place, None)):
                    await self._wait_for_turn(place)
            yield
        finally:
            if self._resumed is place:
                self._resumed = None
            self._leave(place)

    def _create_place(self, image: bytes, ticket: Ticket) -> Place:
        return Place(ticket, ticket.callers or Callers(), len(image), is_text(image), self._now())

    async def _encode_until_expiry(self, image: bytes, ticket: Ticket) -> NDArray[np.float32]:
        place = self._create_place(image, ticket)
        try:
            async with aio.timeout_at(None if place.callers.have_left else ticket.expires_at) as timeout:
                try:
                    with place.callers.watch(partial(self._on_callers_changed, place)):
                        self._enqueue(place)
                        await self._wait_for_turn(place)
                        return await self._encode_timed(image, place)
                finally:
                    self._leave(place)
        except TimeoutError:
            if not timeout.expired():
                raise
            raise EncoderBusy("an image was still in the queue when its sender gave up") from None

    async def _encode_timed(self, image: bytes, place: Place) -> NDArray[np.float32]:
        began, lanes = self._now(), self.lanes
        ahead = len(self._running) - 1 or int(self._encoder.is_finishing)
        is_warm = self.has_encoded
        awaits_model = not self._is_loaded()
        self._is_loading |= awaits_model
        freed_at = math.inf

        def hand_over() -> None:
            nonlocal freed_at
            freed_at = min(freed_at, self._now())
            self._free_lane(place)

        has_successor = self._line.places or self._bulk
        try:
            with self.progress.collect(), hand_over_with(hand_over if has_successor else None):
                features = await self._encoder.encode(image)
        except ImageError:
            self._advanced_at = self._now()
            raise
        self._advanced_at = self._now()
        self._is_loading = False
        if is_text(image):  # Texts encode much faster and would skew the estimate for images.
            return features
        elapsed_s, rounds = min(freed_at, self._now()) - began, 1 + ahead // lanes
        if not awaits_model or not self.has_encoded:  # The cost model discards its first sample.
            self.costs.record_encode(elapsed_s, ahead)
        if not self._has_recent_rounds:
            self._rounds = SampleWindow(ROUND_SAMPLES)
        if is_warm and not awaits_model:
            self._history_s.append(elapsed_s / rounds)
            if elapsed_s / rounds <= stall_limit_s(self.costs.encode_s(0), lanes):  # Not a stall that is over.
                self._rounds.add(elapsed_s / rounds)
        self._finished_at = self._now()
        return features

    @property
    def _has_recent_rounds(self) -> bool:
        return self._now() - self._finished_at < ROUND_SAMPLES_TTL_S

    # -- waiting ------------------------------------------------------------------------------------------------

    def _enqueue(self, place: Place) -> None:
        if not self._running:
            self._advanced_at = self._now()
            self._refusing_since = math.inf
        if place.ticket.is_bulk:
            if sum(map(len, self._bulk.values())) >= BULK_WAITING_MAX:
                raise EncoderBusy(f"{BULK_WAITING_MAX} bulk images are queued for the encoder, which is the limit")
            self._bulk.setdefault(place.ticket.sender, deque()).append(place)
        elif place.callers.have_left and self._running:
            raise Abandoned
        else:
            self._line.add(place)

    async def _wait_for_turn(self, place: Place) -> None:
        """Wait until the newly queued `place` may proceed, or raise the reason why it may not."""
        turn = self._turns[place] = asyncio.get_running_loop().create_future()
        self._fill_lanes()
        if place.has_deadline and place in self._line.places:
            self._refuse_if_late(place)
        self._enforce_bounds(place)
        if not turn.done():
            memory = place.ticket.memory
            with nullcontext() if memory is None else memory.reclaimable(partial(self._drop_one, memory)):
                await aio.shield(turn)
        if (error := turn.result()) is not None:
            try:
                raise error
            finally:
                del error, turn  # A cycle through this frame would keep the image until a full collection.

    def _end_wait(self, place: Place, error: Exception | None) -> None:
        """Remove `place` from its queue, if it is in one, and let it proceed or raise `error`."""
        if (turn := self._turns.pop(place, None)) is None:
            return
        turn.set_result(error)
        if place.ticket.is_bulk:
            self._bulk[place.ticket.sender].remove(place)
            if not self._bulk[place.ticket.sender]:
                del self._bulk[place.ticket.sender]
        elif place in self._abandoned:
            self._abandoned.remove(place)
        else:
            self._line.remove(place)

    def _on_callers_changed(self, place: Place) -> None:
        has_handed_over = place not in self._turns and place not in self._running
        if not place.callers.have_left or has_handed_over:
            return
        now = self._now()
        round_s = self._estimate_round_s()
        queued_s = self._running.get(place, now) - place.arrived_at
        if round_s and queued_s > SPARE_ROUNDS * round_s and not self.stalled_s:
            if now + round_s < place.callers.needed_by:
                self._line.record_departure(now, place)
            if queued_s >= round_s:
                self.record_refusal(f"a caller gave up after its image had been queued for {queued_s:.1f} s")
        self._end_wait(place, Abandoned())

    def _leave(self, place: Place) -> None:
        self._end_wait(place, None)
        if not place.callers.have_left:
            self._wanted_at = self._now()
        self._free_lane(place)

    def _free_lane(self, place: Place) -> None:
        if self._running.pop(place, None) is not None and self._bulk and not place.ticket.is_bulk:
            self._overtakes += 1
        self._fill_lanes()

    # -- taking turns -------------------------------------------------------------------------------------------

    def _fill_lanes(self) -> None:
        while len(self._running) < self.lanes and (self._line.places or self._bulk):
            is_bulk_turn = self._bulk and (self._overtakes >= OVERTAKES_MAX or not self._line.places)
            place = self._choose_bulk() if is_bulk_turn else self._choose_interactive()
            self._running[place] = self._now()
            self._end_wait(place, None)
        self._update_idle_timer()

    def _choose_bulk(self) -> Place:
        sender = next(iter(self._bulk))
        self._bulk[sender] = self._bulk.pop(sender)
        self._overtakes = 0
        return self._bulk[sender][0]

    def _choose_interactive(self) -> Place:
        """Return the next image, refusing those that have become late. The last is encoded in any case."""
        now = self._now()
        round_s = self._estimate_round_s()
        *others, chosen = self._line.order(now)
        for place in others:
            if place.is_text or now + round_s <= place.callers.needed_by:
                chosen = place
                break
            self._refuse(place, now + round_s)
        # Those that must wait for another round could otherwise time out before their turn.
        for place in self._line.order(now)[self.lanes :]:
            if place is not chosen and not place.is_text and now + 2 * round_s > place.callers.needed_by:
                self._refuse(place, now + 2 * round_s)
        self._line.record_start(now, chosen)
        return chosen

    def _update_idle_timer(self) -> None:
        may_resume = self._abandoned and not self._running and self._resumed is None
        if may_resume and self._idle_timer is None:
            self._idle_timer = asyncio.get_running_loop().call_at(self._wanted_at + IDLE_AFTER_S, self._resume_one)
        elif not may_resume and self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None

    def _resume_one(self) -> None:
        self._idle_timer = None
        if self._abandoned:
            self._resumed = self._abandoned[0]
            self._end_wait(self._resumed, None)

    # -- refusing -----------------------------------------------------------------------------------------------

    def _estimate_round_s(self) -> float:
        """Return how long an image stays in the encoder, or 0 if that is unknown."""
        usual_s = self.costs.encode_s(self.lanes - 1) or 0.0
        recent_s = self._rounds.quantile(0.5)
        if recent_s is None or not self._has_recent_rounds:
            return usual_s
        return recent_s if len(self._rounds) >= ROUND_SAMPLES_MIN else min(recent_s, usual_s)

    def _estimate_line_s(self, rounds: int, round_s: float) -> float:
        """Return how long `rounds` further rounds will take, if the latest took `round_s`.

        The estimate looks as far back as it looks ahead, so that a few slow images do not refuse a whole burst.
        """
        images = rounds * self.lanes
        if images < ROUND_SAMPLES:
            return rounds * round_s
        samples_s = list(self._history_s)[-images:]
        unmeasured = min(images, SUSTAINED_ROUNDS * self.lanes, WAITING_IMAGES_MAX) - len(samples_s)
        return rounds * min(round_s, median_low(samples_s + [0.0] * unmeasured))

    def _estimate_finish_at(self, place: Place, ahead: int, round_s: float) -> float:
        """Return when `place` would have its result if `ahead` interactive images start before it."""
        ahead += min(sum(map(len, self._bulk.values())), (ahead + self._overtakes + 1) // OVERTAKES_MAX)
        starts = [-math.inf] * (self.lanes - len(self._running)) + list(self._running.values())  # One for each lane.
        rounds, lane = divmod(ahead, len(starts))
        free_at = max(self._now(), starts[lane] + round_s)
        spare_s = SPARE_ROUNDS * round_s
        patience_s = place.callers.needed_by - place.arrived_at
        if rounds and self._running and self._now() - self._refusing_since > patience_s:
            spare_s = max(spare_s, STANDING_SPARE_FRACTION * patience_s)
        own_s = 0.0 if place.is_text else round_s
        return free_at + self._estimate_line_s(rounds, round_s) + own_s + spare_s

    def refuse_in_advance(
        self, ticket: Ticket, nbytes: int, arriving: Sequence[tuple[int, float]]
    ) -> EncoderOverloaded | None:
        """Return and record the refusal that an image would get if it arrived now, or return None.

        `arriving` has the camera and the draw of each image that is still being uploaded. Otherwise, those images are
        assumed to be like this one.
        """
        round_s = self._estimate_round_s()
        if not round_s or self.stalled_s or len(self._running) + len(arriving) < self.lanes:
            return None
        callers = Callers()
        callers.join(ticket.needed_by)
        tickets = [ticket._replace(camera=camera, draw=draw) for camera, draw in arriving]
        others = [Place(each, callers, nbytes, False, self._now()) for each in tickets]
        place = Place(ticket, callers, nbytes, False, self._now())
        with self._line.supposing([*others, place]):
            ahead = self._list_ahead(place)
        if place not in self._choose_to_refuse(place, ahead, round_s, 1 + len(others)):
            return None
        error = self._refuse(place, self._estimate_finish_at(place, len(ahead), round_s))
        self.record_refusal(str(error))
        return error

    def _refuse_if_late(self, place: Place) -> None:
        if not (round_s := self._estimate_round_s()):
            return
        ahead = self._list_ahead(place)
        for refused in self._choose_to_refuse(place, ahead, round_s, 1):
            self._refuse(refused, self._estimate_finish_at(place, len(ahead), round_s))

    def _list_ahead(self, place: Place) -> list[Place]:
        order = self._line.order(self._now())
        return [each for each in order[: order.index(place)] if not each.is_text]

    def _choose_to_refuse(self, place: Place, ahead: list[Place], round_s: float, count_max: int) -> list[Place]:
        """Return up to `count_max` images that must yield to the new `place`, or else only `place` itself.

        A camera that is owed a turn skips the line instead.
        """
        remaining = list(ahead)
        refused: list[Place] = []
        while self._estimate_finish_at(place, len(remaining), round_s) > place.callers.needed_by:
            if len(refused) == count_max:
                return [place]
            if self._line.is_owed_a_turn(place, remaining) and self._are_in_time([place, *remaining], round_s):
                place.skips_line = True
                break
            victim = self._line.choose_to_refuse(place, remaining, round_s)
            if victim is place:
                return [place]
            remaining.remove(victim)
            refused.append(victim)
        return refused

    def _are_in_time(self, order: list[Place], round_s: float) -> bool:
        return all(
            self._estimate_finish_at(place, ahead, round_s) <= place.callers.needed_by
            for ahead, place in enumerate(order)
        )

    def _refuse(self, place: Place, finish_at: float) -> EncoderOverloaded:
        self._line.record_refusal(place)
        self._refusing_since = min(self._refusing_since, self._now())
        error = build_late_error(finish_at - place.arrived_at, place.callers.needed_by - place.arrived_at)
        self._end_wait(place, error)
        return error

    def _enforce_bounds(self, newest: Place) -> None:
        while newest in self._turns and not newest.ticket.is_bulk:
            others = [place for place in self._abandoned + self._line.places if place is not newest]
            nbytes = sum(place.nbytes for place in others)
            if len(others) < WAITING_IMAGES_MAX and nbytes + newest.nbytes <= WAITING_BYTES_MAX:
                return
            if not self._drop_one():
                reason = (
                    f"{len(others)} images of {nbytes} bytes are queued for the encoder; "
                    f"the limit is {WAITING_IMAGES_MAX} images or {WAITING_BYTES_MAX} bytes. Retry later."
                )
                self._end_wait(newest, EncoderBusy(reason))

    def _drop_one(self, memory: ImageMemory | None = None) -> bool:
        """Drop an image in `memory` whose callers have left or are likely to. Return whether there was one."""
        for place in self._abandoned + self._line.list_expendable(self._now()):
            if memory in (None, place.ticket.memory):
                self._end_wait(place, EncoderOverloaded("its queue has no room for more images"))
                return True
        return False


def build_late_error(needed_s: float, patience_s: float) -> EncoderOverloaded:
    """Return the error for an image whose result would take `needed_s`."""
    reason = (
        f"an image would take {needed_s:.2f} s with its time in the queue, "
        f"but its caller waits {max(0.0, patience_s):.2f} s"
    )
    return EncoderOverloaded(reason, retry_after_s=needed_s - patience_s)

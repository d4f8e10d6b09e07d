"""Decides which interactive image an encoder takes next, and which it turns away. This module does no I/O.

Images are served in order of arrival, but those of different sizes take turns, so that a thumbnail or a text does not
wait for a row of photographs.

That order fails once callers give up unannounced: each image then starts just before its caller leaves. While that
keeps happening, the newest images go first (adaptive LIFO). A caller that outlasts those that left has proved its
patience, and goes before all of them.

Cameras send at fixed intervals, so any fixed order would pass over the same ones every time. Among images that arrived
at about the same time, the camera that was served longest ago therefore wins, and a random draw breaks ties.
A camera whose timeout is shorter than the line may skip it once the others have had their turns.

For the duration of one encode, an accepted image can thus lose its place to an equally patient caller that has fewer
images in the line, or was served longer ago.
"""

from __future__ import annotations

import math
import statistics
from bisect import bisect_left
from collections import Counter, deque
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import zip_longest
from typing import TYPE_CHECKING

from ....common.bounded_dict import BoundedDict

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from random import Random

    from ..tickets import Callers, Ticket

SIZE_CLASSES_BYTES = 64 << 10, 512 << 10, 4 << 20  # Thumbnails, web images and photographs.
DEPARTURES_MIN = 2  # A single caller that leaves was probably interrupted.
DEPARTURES_MAX = 32
# A departure counts for this long, or for twice as long as its caller waited.
DEPARTURE_TTL_S = 10.0
# A caller is patient after this multiple of the longest wait that ended in a departure.
PATIENT_FACTOR = 1.25
# Images count as equally new up to this fraction of the median of those waits.
FRESH_FRACTION = 0.4
CAMERAS_MAX = 1024  # A camera that was served before this many others counts as new.


@dataclass(slots=True, eq=False)
class Place:
    """An image's place in the line."""

    ticket: Ticket
    callers: Callers
    nbytes: int
    is_text: bool
    arrived_at: float
    draw: float = 0.0
    skips_line: bool = False

    @property
    def has_deadline(self) -> bool:
        return self.callers.needed_by < math.inf

    @property
    def size_class(self) -> int:
        return -1 if self.is_text else bisect_left(SIZE_CLASSES_BYTES, self.nbytes)


class _Departures:
    """How long the callers waited that have recently given up."""

    def __init__(self) -> None:
        self._recent: deque[tuple[float, float]] = deque(maxlen=DEPARTURES_MAX)

    def add(self, now: float, waited_s: float) -> None:
        self._recent.append((now + max(DEPARTURE_TTL_S, 2 * waited_s), waited_s))

    def patient_after_s(self, now: float) -> float:
        """Return the wait that proves a caller to be patient, which is 0 unless callers keep leaving."""
        return PATIENT_FACTOR * max(self._list_waits_s(now))

    def fresh_for_s(self, now: float) -> float:
        return FRESH_FRACTION * statistics.median_low(self._list_waits_s(now))

    def _list_waits_s(self, now: float) -> list[float]:
        waits_s = [waited_s for expires_at, waited_s in self._recent if now < expires_at]
        return waits_s if len(waits_s) >= DEPARTURES_MIN else [0.0]


class WaitingLine:
    """The interactive images that wait for one encoder."""

    def __init__(self, rng: Random) -> None:
        self.places: list[Place] = []
        """In order of arrival."""
        self._rng = rng
        self._served = 0
        self._last_served: dict[tuple[int, bool], int] = {}  # By group.
        self._cameras: BoundedDict[int, int] = BoundedDict(CAMERAS_MAX)  # When each was last served, oldest first.
        self._refused: set[int] = set()  # The cameras that have been refused since.
        # By whether the caller had a deadline. Those that keep theirs are not doubted because others have none.
        self._departures = {False: _Departures(), True: _Departures()}

    def add(self, place: Place) -> None:
        place.draw = self._rng.random() if place.ticket.draw is None else place.ticket.draw
        self.places.append(place)

    def remove(self, place: Place) -> None:
        self.places.remove(place)

    @contextmanager
    def supposing(self, places: list[Place]) -> Iterator[None]:
        """Treat `places` as the latest arrivals during this block, which must not change the line."""
        actual = self.places
        self.places = list(actual)
        for place in places:
            self.add(place)
        try:
            yield
        finally:
            self.places = actual

    def record_start(self, now: float, place: Place) -> None:
        self._served += 1
        self._last_served[_group_of(place, self.is_losing_callers(now))] = self._served
        self._refused.discard(place.ticket.camera)
        self._cameras.renew(place.ticket.camera, self._served)

    def record_refusal(self, place: Place) -> None:
        if len(self._refused) >= CAMERAS_MAX:
            self._refused.clear()
        self._refused.add(place.ticket.camera)

    def is_owed_a_turn(self, place: Place, ahead: Iterable[Place]) -> bool:
        """Return whether the camera of `place` has been refused, and all those `ahead` have been served since it."""
        if place.ticket.camera not in self._refused:
            return False
        return all(not other.skips_line and self._rank(other)[0] < self._rank(place)[0] for other in ahead)

    def record_departure(self, now: float, place: Place) -> None:
        """Note that the last caller of an image has left without having announced it."""
        self._departures[place.has_deadline].add(now, now - place.arrived_at)

    def is_losing_callers(self, now: float) -> bool:
        return any(each.patient_after_s(now) for each in self._departures.values())

    def order(self, now: float) -> list[Place]:
        """Return the images in the order in which they would be served."""
        fresh_for_s = {has_deadline: each.fresh_for_s(now) for has_deadline, each in self._departures.items()}

        def rank_by_age(place: Place) -> tuple[float, tuple[int, float]]:
            return min(place.arrived_at, now - fresh_for_s[place.has_deadline]), self._rank(place)

        doubtful = sorted(self._list_doubtful(now), key=rank_by_age, reverse=True)
        patient = [place for place in self.places if place not in doubtful]
        is_losing_callers = self.is_losing_callers(now)
        groups: dict[tuple[int, bool], list[Place]] = {}
        for place in patient + doubtful:
            groups.setdefault(_group_of(place, is_losing_callers), []).append(place)
        turns = sorted(groups, key=lambda group: self._last_served.get(group, 0))
        rounds = zip_longest(*(groups[group] for group in turns))
        order = [place for places in rounds for place in places if place is not None]
        return sorted(order, key=lambda place: not place.skips_line)

    def list_expendable(self, now: float) -> list[Place]:
        """Return the images whose callers will probably leave, starting with the first to drop for lack of room."""
        return sorted(self._list_doubtful(now), key=self._rank)

    def choose_to_refuse(self, late: Place, ahead: Sequence[Place], round_s: float) -> Place:
        """Return the image to refuse if there is time for all but one of `late` and those `ahead` of it.

        An image has its place for certain after one round, and never yields it to a less patient caller. The camera
        with the most images yields first, as in longest queue drop. Otherwise, one whose turn is next would take a
        second place too, only to lose it to yet another upload once its first image has started.
        """
        rivals = [late]
        for place in ahead:
            is_recent = late.arrived_at - place.arrived_at < round_s
            if is_recent and place.callers.needed_by < late.callers.needed_by + round_s / 2:
                rivals.append(place)
        images = Counter(place.ticket.camera for place in (*ahead, late))
        return min(rivals, key=lambda place: (-images[place.ticket.camera], self._rank(place)))

    def _rank(self, place: Place) -> tuple[int, float]:
        return -self._cameras.get(place.ticket.camera, 0), place.draw

    def _list_doubtful(self, now: float) -> list[Place]:
        limits_s = {has_deadline: each.patient_after_s(now) for has_deadline, each in self._departures.items()}
        return [place for place in self.places if now - place.arrived_at < limits_s[place.has_deadline]]


def _group_of(place: Place, is_losing_callers: bool) -> tuple[int, bool]:
    """Return the group of an image. Groups take turns."""
    return place.size_class, is_losing_callers and place.has_deadline

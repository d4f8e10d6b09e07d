"""Follows the origin of a function from call to call, and decides whether a call may be stored.

After a model's weights have survived one call in evaluation mode, the reading after a miss trusts them unless torch has
counted a write. The reading before a call never does.
"""

from __future__ import annotations

import functools
import logging
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Final

from ...client.call_keys.hashing import Unhashable
from ..torch_modules.random_draws import TRACED_AT_FIRST, RandomDraws
from .kept_state import ANY_PLACE, find_kept_state
from .library_habits import PREDICTOR
from .origin import LOADED, REVISED, UNSET, Name, Origin, parse, spell
from .traversal import Subject, read_origin

TRACKERS_MAX: Final = 1024
ADDITIONS_MAX: Final = 16
RANDOM: Final = "random"  # The name of the global generators in `ignore=`.

_log = logging.getLogger(__name__)


@dataclass(eq=False)
class _Additions:
    """The values that the calls of one origin have added to it."""

    base: Origin
    values: set[tuple[Name, str]] = field(default_factory=set)
    places: dict[Name, str | None] = field(default_factory=dict)
    """What each populated place held before, if it existed. The names lack the function, as do the next ones."""
    known: set[tuple[Name, str]] = field(default_factory=set)
    """The variables of `base`, and `values`."""
    known_names: set[Name] = field(default_factory=set)

    def add(self, before: Origin, after: Origin, places: Iterable[Name]) -> None:
        added = after.values.items() - before.values.items()
        for name in _list_grown(before, after):  # Other threads may have seen the states in between.
            texts, generation = after.tables[name]
            added.update((name, text) for text in texts[before.tables[name].generation : generation])
        self.values |= added
        for name in places:
            self.places.setdefault(name[1:], before.values.get(name))
        for name, value in added if self.known else added | self.base.values.items():
            self.known.add((name[1:], value))
            self.known_names.add(name[1:])

    def find_places(self, reading: Origin) -> dict[Name, str | None]:
        """Return the populated places in another function's `reading`, if it could have set them in the same way."""
        places = {name: self.places[name[1:]] for name in reading.values if name[1:] in self.places}
        if not places:
            return {}
        shared = [find_kept_state(code).written for code in reading.codes if code in self.base.codes]
        for name in places:
            is_lazy_property = (*name[:-1], f"{name[-1]}'") in reading.values
            populates_itself = is_lazy_property or name[-1].startswith((LOADED, PREDICTOR))
            place = name[-2] if name[-1].startswith("[") else name[-1]
            if not populates_itself and not any(place in written for written in shared):
                return {}
        for name, value in reading.values.items():
            is_inside = any(name[:length] in places for length in range(2, len(name)))
            if (is_inside or name[1:] in self.known_names) and name[1:] and (name[1:], value) not in self.known:
                return {}
        return places


_recent_additions: deque[_Additions] = deque(
    maxlen=ADDITIONS_MAX
)  # Of all functions, since several may share a loader.


class OriginTracker:
    """Remembers the variables that a function has populated by itself.

    A model that is loaded on the first miss counts as not loaded, and a memo as empty, for as long as nothing else
    changes. A process that has only hit so far would otherwise have another origin.
    """

    def __init__(self) -> None:
        self._additions: deque[_Additions] = deque(maxlen=ADDITIONS_MAX)
        self.latest: Origin | None = None
        """The reading after the last call that populated something."""
        self.references: object = None
        """Those of the last reading, whose tables would otherwise be freed and described again by the next one."""
        self.running: set[CallOrigin] = set()
        self.stateless: str | None = None
        """The digest of the origin whose weights the last call has left unchanged."""
        self._has_run = False
        self.shared_generators = TRACED_AT_FIRST
        """The global generators for which a call is traced, because another thread may use them too."""

    def find_unpopulated(self, reading: Origin, read_without: Callable[[dict[Name, str | None]], Origin]) -> Origin:
        """Return the origin that cached functions have turned into `reading`, or else `reading`."""
        for additions in reversed(list(self._additions)):
            base = additions.base.values
            if base.keys() <= reading.values.keys() and reading.values.items() - base.items() <= additions.values:
                return additions.base
        places: dict[Name, str | None] = {}
        for additions in list(_recent_additions):
            places |= additions.find_places(reading)
        if not places:
            return reading
        unpopulated = read_without(places)
        unpopulated = next(
            (each.base for each in list(self._additions) if each.base.digest == unpopulated.digest), unpopulated
        )
        self.record_additions(unpopulated, unpopulated, reading, ())
        return unpopulated

    def record_draws(self, generators: frozenset[str]) -> None:
        """Record the global generators that any thread has used during a call."""
        self.shared_generators = generators | self.shared_generators if self._has_run else generators
        self._has_run = True

    def record_additions(self, base: Origin, before: Origin, after: Origin, places: Iterable[Name]) -> None:
        additions = next((each for each in list(self._additions) if each.base is base), None)
        if additions is None:
            additions = _Additions(base)
            self._additions.appendleft(additions)
            _recent_additions.appendleft(additions)
        additions.add(before, after, places)
        self.latest = after


@functools.lru_cache(TRACKERS_MAX)
def get_tracker(name: str) -> OriginTracker:
    """Return the tracker that all wrappers of a function share. A notebook or a process pool creates many of them."""
    return OriginTracker()


class CallOrigin:
    """The origin of one call. The constructor raises `Unhashable`, and `read_origin` explains its arguments."""

    def __init__(self, tracker: OriginTracker, subject: Subject, owner: object, arguments: Iterable[object]) -> None:
        self._tracker = tracker
        self._read = functools.partial(read_origin, subject, owner, list(arguments))
        self._checks_generators = (RANDOM,) not in subject.ignored
        self._draws: RandomDraws | None = None
        self._is_closed = False
        running = set(tracker.running)
        self._reading = self._read(tracker.latest)
        tracker.references = self._reading.references
        self.origin = self._find_unpopulated()
        for other in running | tracker.running:
            if self.origin is self._reading and other.record_progress(self._reading):
                self.origin = self._find_unpopulated()
        self.loaded: Origin | None = None
        """The reading after the last run, if that has populated more than a memo."""
        self.loaded_attributes: set[str] = set()
        """The attributes of the instance that the last run has populated."""
        for name in subject.ignored:
            if name[:1] != (RANDOM,) and self._reading.variables.isdisjoint(name[:1]):
                _warn_unknown(spell(("", *name)) if name else "")

    def _find_unpopulated(self) -> Origin:
        return self._tracker.find_unpopulated(self._reading, functools.partial(self._read, self._tracker.latest))

    def find_costliest(self) -> tuple[str, float]:
        """Return the variable that took the longest to read, and its seconds."""
        costs_s = self._reading.costs_s
        name = max(costs_s, key=costs_s.__getitem__, default=("",))
        return spell(name), costs_s.get(name, 0.0)

    def record_progress(self, reading: Origin) -> bool:
        """Record what this call has populated so far, and return whether that may explain another thread's `reading`.

        1. This call adds an item to a memo.
        2. Another thread reads the memo before this call has ended.
        3. That thread would take the item for an edit, and store its results under another origin.

        `test_memo_that_threads_populate_hits_after_a_restart` plays this.
        """
        before = self._reading
        if self._is_closed or before.values == reading.values:
            return self._is_closed
        now = self._read(before, weights=before.weights)
        changed, populated = _compare(before, now)
        if populated and not changed:
            self._tracker.record_additions(self.origin, before, now, populated)
        return not changed

    def begin_run(self, *, is_async: bool) -> AbstractContextManager[None]:
        """Return the context in which to call the function. A coroutine runs outside it, and so cannot be traced."""
        self._tracker.running.add(self)
        if not self._checks_generators:
            return nullcontext()
        can_trace = not is_async and not self._reading.holds_generator
        self._draws = RandomDraws(None, self._tracker.shared_generators if can_trace else frozenset())
        return self._draws.trace()

    def close(self) -> None:
        self._is_closed = True
        self._tracker.running.discard(self)

    def end_run(self) -> str | None:
        """Record what the function has populated. If its result must not be stored, return the reason."""
        before, tracker = self._reading, self._tracker
        try:  # As for a cached model, weights that have survived one call are read again only after a counted write.
            after = self._read(before, weights=before.weights if tracker.stateless == self.origin.digest else None)
        except Unhashable as error:
            return str(error)
        changed, populated = _compare(before, after)
        tracker.references = after.references
        tracker.stateless = None if changed or after.weights != before.weights else self.origin.digest
        self.loaded = None
        if not changed and after.values != before.values:
            tracker.record_additions(self.origin, before, after, populated)
            self.loaded_attributes = _list_loaded_attributes(before, after)
            is_memo = all(name in after.tables or name[-1].startswith("[") for name in populated)
            if not is_memo or len(after.weights) > len(before.weights):
                self.loaded = after
        self._reading = after
        may_initialize = bool(changed) or self.loaded is not None or after.loads != before.loads
        reason = self._explain_draws(may_initialize=may_initialize)  # This also ends the tracing of a first call.
        if changed:
            return _explain_change(min(changed), before, after)
        return reason

    def _explain_draws(self, *, may_initialize: bool) -> str | None:
        """Return why a call that has drawn random numbers is not stored. torch draws some for each new layer."""
        if (draws := self._draws) is None:
            return None
        try:
            draws.check(may_initialize=may_initialize)
        except Unhashable:
            return (
                "random numbers were drawn during the call, by the function or by another thread; if they do not "
                f"affect its results, pass ignore={RANDOM!r}"
            )
        finally:
            self._tracker.record_draws(draws.changed)
        return None


def _explain_change(name: Name, before: Origin, after: Origin) -> str:
    """Return why a call is not stored. Ignoring a model, or the state of a library, would make results wrong."""
    text = spell(name)
    ignored = "", *parse(text)
    is_in_library = any(name[:length] in after.library_objects for length in range(2, len(name) + 1))
    remedy = f"pass ignore={text!r} if no result depends on {text}"
    if is_in_library or before.holds_model(ignored) or after.holds_model(ignored):
        remedy = "cache only a part that keeps no state"
    return f"{text} changed during the call; make that change before the call, or {remedy}"


def _list_grown(before: Origin, after: Origin) -> list[Name]:
    """Return the dicts that have gained items, and kept their others."""
    grown = []
    for name, old in before.tables.items():
        new = after.tables.get(name, old)
        if old.texts is new.texts and old.generation < new.generation and name in after.values:
            grown.append(name)
    return grown


def _compare(before: Origin, after: Origin) -> tuple[list[Name], list[Name]]:
    """Return the places that a call has changed other than by populating them, and those that it has populated."""
    if after.values == before.values and after.outputs == before.outputs:
        return [], []
    states = [find_kept_state(code) for code in before.codes]
    assigned = {place for state in states for place in state.assigned}
    containers = {place for state in states for place in state.containers}
    populated, flags = _list_grown(before, after), []
    changed = [name for name in populated if name[-1] in containers]
    for name, value in before.values.items():
        if after.values.get(name) == value or value == UNSET or name in populated:
            continue
        if name not in after.values and any(step.startswith(LOADED) for step in name):
            continue  # A loader has evicted this model, and would load it again.
        if (value, after.values.get(name)) == ("False", "True") and name[-1] not in assigned:
            flags.append(name)  # As in `self.is_loaded = True`.
        elif name not in after.values and name[-1].startswith("["):
            changed.append(name[:-1])  # A memo that evicts another key in each call is reported once.
        else:
            changed.append(name)
    for name, value in after.values.items():
        is_root = len(name) == 2 or before.values.get(name[:-1], UNSET) != UNSET
        if before.values.get(name, UNSET) == UNSET != value and is_root:
            populated.append(name)
            if name[-1] in assigned or (name[-1].startswith("[") and name[-2] in containers):
                changed.append(name[:-1] if name[-1].startswith("[") else name)
    for name, identity in after.outputs.items():
        if before.outputs.get(name) != identity:
            owners = {name[:length] for length in range(2, len(name))}
            is_assigned = name[-1] in assigned and owners.isdisjoint(populated)
            is_new_copy = any(each[-1] == PREDICTOR and (*each, ".model") in owners for each in populated)
            if is_assigned or not (is_new_copy or owners.isdisjoint(before.library_objects)):
                changed.append(name)
    changed += _list_populated_by_others(before, populated, {place for state in states for place in state.populated})
    if populated:
        return changed, [name for name in populated + flags if len(name) > 1]
    return changed + flags, []


def _list_populated_by_others(before: Origin, populated: list[Name], places: set[str]) -> list[Name]:
    """Return the user's dicts that have gained items although the code adds none, as when a thread enrolls a face."""
    dicts = [name if name in before.tables else name[:-1] for name in populated]
    others = []
    for name in () if ANY_PLACE in places else dicts:
        is_plain = before.values.get(name, "").removeprefix(REVISED).partition(" ")[0] == "dict"
        is_users = all(name[:length] not in before.library_objects for length in range(2, len(name)))
        if is_plain and is_users and places.isdisjoint(name[1:]):
            others.append(name)
    return others


def _list_loaded_attributes(before: Origin, after: Origin) -> set[str]:
    """Return the instance's attributes that were None or an unused `cached_property`, and have been populated."""
    names = set()
    for name, value in before.values.items():
        if name[:2] == ("", "self") and len(name) == 3 and value in (UNSET, "cached_property"):
            attribute = "", "self", name[2].rstrip("'")
            if after.values.get(attribute) != before.values.get(attribute):
                names.add(attribute[2][1:])
    return names


@functools.lru_cache(TRACKERS_MAX)
def _warn_unknown(name: str) -> None:
    _log.warning("ignore=%r has no effect, because the function has no such parameter or variable", name)

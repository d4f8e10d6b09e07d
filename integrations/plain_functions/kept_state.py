"""Tells state that a function carries from one call to the next from a lazily loaded model or a memo.

Both begin empty, so their values cannot tell them apart. A model does not depend on the arguments, and an item of a
memo depends only on its key. A previous frame does.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator
from types import CodeType
from typing import Final, NamedTuple

from ...client.call_keys.bytecode import CACHE_ENTRIES_MAX
from .access_paths import VARIABLES, find_target, follow, is_augmented
from .statements import Op, Statement, find_operand, list_statements

ANY_PLACE: Final = "*"

_INSERTIONS: Final = frozenset({".__setitem__", ".setdefault", ".update"})
_SURVEYS: Final = frozenset({"len", "list", "max", "min", "sorted", "sum"})
_VIEWS: Final = frozenset({".items", ".keys", ".values"})
_EVICTIONS: Final = frozenset({".clear", ".pop", ".popitem"})


class KeptState(NamedTuple):
    """The places where a function may keep state. Each is a variable's name or the last step of an access path."""

    assigned: frozenset[str]
    """They receive something that depends on an argument, as in `self.previous = frame`."""
    containers: frozenset[str]
    """They are not used like a memo, as in `previous[camera] = frame` or `ids[name] = len(ids)`."""
    written: frozenset[str]
    """The function assigns them or their items in any way."""
    populated: frozenset[str]
    """The function adds items to them. `ANY_PLACE` is among them if it does so through a local variable."""


@functools.lru_cache(CACHE_ENTRIES_MAX)
def find_kept_state(code: CodeType) -> KeptState:
    count = code.co_argcount + code.co_kwonlyargcount
    count += bool(code.co_flags & inspect.CO_VARARGS) + bool(code.co_flags & inspect.CO_VARKEYWORDS)
    # The parameters on which each local variable depends.
    sources = {name: {name} for name in code.co_varnames[:count] if name not in ("self", "cls")}
    assigned: set[str] = set()
    containers: set[str] = set()
    evicted: set[str] = set()
    written: set[str] = set()
    populated: set[str] = set()
    carried: set[str] = set()  # From the earlier parts of a conditional expression, or of an unpacked value.
    may_be_skipped_until = 0
    for statement in list_statements(code):
        last = statement[-1]
        used = carried | _list_sources(statement, sources)
        containers.update(_list_surveyed(statement))
        evicted.update(_list_owners(statement, _EVICTIONS))
        populated.update(_list_owners(statement, _INSERTIONS))
        if last.op in (Op.STORE_GLOBAL, Op.STORE_LOCAL, Op.STORE_ATTRIBUTE):
            written.add(f".{last.argument}" if last.op is Op.STORE_ATTRIBUTE else last.argument)
        if last.op is Op.STORE_LOCAL and last.argument not in code.co_freevars:
            sources.setdefault(last.argument, set()).update(used)
        elif last.op is Op.DISCARD and statement[0].op is Op.LOCAL and statement[0].argument not in ("self", "cls"):
            sources.setdefault(statement[0].argument, set()).update(used)  # As in `frames.append(frame)`.
        elif last.op in (Op.STORE_GLOBAL, Op.STORE_LOCAL) and used:
            assigned.add(last.argument)
        elif last.op is Op.STORE_ATTRIBUTE and used:
            assigned.add(f".{last.argument}")
        elif last.op is Op.STORE_ITEM and (start := find_target(statement)) is not None:
            written.add(_name_place(statement, start))
            populated.add(_name_place(statement, start) if statement[start].op in VARIABLES else ANY_PLACE)
            key = statement[find_operand(statement, len(statement) - 1) :]
            is_memo = last.offset < may_be_skipped_until and used <= _list_sources(key, sources)
            if statement[start].op in VARIABLES and (is_augmented(statement) or (used and not is_memo)):
                containers.add(_name_place(statement, start))

        if last.op is Op.EXIT:
            may_be_skipped_until = len(code.co_code)
        elif last.op in (Op.BRANCH, Op.JUMP):
            may_be_skipped_until = max(may_be_skipped_until, last.argument)
        is_unfinished = sum(each.effect for each in statement) > 0 or (
            len(statement) == 1 and last.op is not Op.DISCARD
        )
        carried = used if is_unfinished else set()
    containers -= evicted  # A bounded memo checks its own size.
    if not populated.isdisjoint((*code.co_varnames, *code.co_cellvars)):
        populated.add(ANY_PLACE)
    return KeptState(frozenset(assigned), frozenset(containers), frozenset(written), frozenset(populated))


def _list_sources(statement: Statement, sources: dict[str, set[str]]) -> set[str]:
    variables = [each.argument for each in statement if each.op in (Op.LOCAL, Op.CAPTURE)]
    return {source for name in variables for source in sources.get(name, ())}


def _name_place(statement: Statement, index: int) -> str:
    return str((statement[index].argument, *follow(statement, index))[-1])


def _list_owners(statement: Statement, methods: frozenset[str]) -> Iterator[str]:
    """Yield the places on which `statement` calls one of `methods`."""
    for index, each in enumerate(statement):
        if each.op in VARIABLES and (path := follow(statement, index)) and path[-1] in methods:
            yield (each.argument, *path)[-2]


def _list_surveyed(statement: Statement) -> Iterator[str]:
    """Yield the places that `statement` uses as a whole, so that each new item would change its outcome."""
    yield from _list_owners(statement, _VIEWS)
    is_loop = any(each.op is Op.ITERATE for each in statement[-2:])
    for index, each in enumerate(statement):
        is_argument = index > 0 and statement[index - 1].op is Op.GLOBAL and statement[index - 1].argument in _SURVEYS
        if each.op in VARIABLES and (is_argument or (is_loop and index == 0)):
            yield _name_place(statement, index)

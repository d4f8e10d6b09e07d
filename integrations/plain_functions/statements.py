"""Splits bytecode into statements that look alike in every Python version, without those that only log.

The source would be easier to analyze, but a notebook, `python -c` or a Dask worker may not have it.
"""

from __future__ import annotations

import dis
import functools
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from types import CodeType
from typing import Any, Final, NamedTuple

from ...client.call_keys.bytecode import CACHE_ENTRIES_MAX


class Op(Enum):
    """What an instruction does. The first five load a value."""

    GLOBAL = auto()
    LOCAL = auto()
    CONSTANT = auto()
    ATTRIBUTE = auto()
    ITEM = auto()
    CAPTURE = auto()  # Hands a variable to a nested function.
    STORE_GLOBAL = auto()
    STORE_LOCAL = auto()
    STORE_ATTRIBUTE = auto()
    STORE_ITEM = auto()
    DIVIDE = auto()
    COPY = auto()
    CALL = auto()
    AWAIT = auto()
    ITERATE = auto()
    IMPORT = auto()
    DISCARD = auto()
    BRANCH = auto()
    JUMP = auto()
    EXIT = auto()
    OTHER = auto()


class Instruction(NamedTuple):
    """An instruction. The argument of a branch or a jump is the offset of its target."""

    op: Op
    argument: Any
    offset: int
    effect: int
    """How many values it adds to the stack, unless it jumps."""
    jump_effect: int = 0


Statement = Sequence[Instruction]

_STORES: Final = (Op.STORE_GLOBAL, Op.STORE_LOCAL, Op.STORE_ATTRIBUTE, Op.STORE_ITEM)
_ENDS: Final = (*_STORES, Op.DISCARD, Op.BRANCH, Op.JUMP, Op.EXIT)
_POPULATORS: Final = frozenset(
    {"COPY_FREE_VARS", "EXTENDED_ARG", "MAKE_CELL", "NOP", "NOT_TAKEN", "PRECALL", "PUSH_NULL", "RESUME", "TO_BOOL"}
)
_OPS: Final = {
    Op.GLOBAL: ("LOAD_GLOBAL", "LOAD_NAME"),
    Op.LOCAL: ("LOAD_DEREF", "LOAD_CLASSDEREF", "LOAD_FROM_DICT_OR_DEREF"),
    Op.CONSTANT: ("LOAD_CONST", "LOAD_SMALL_INT", "KW_NAMES"),
    Op.ATTRIBUTE: ("LOAD_ATTR", "LOAD_METHOD"),
    Op.ITEM: ("BINARY_SUBSCR",),
    Op.CAPTURE: ("LOAD_CLOSURE",),
    Op.STORE_GLOBAL: ("STORE_GLOBAL",),
    Op.STORE_LOCAL: ("STORE_DEREF", "STORE_FAST"),
    Op.STORE_ATTRIBUTE: ("STORE_ATTR",),
    Op.STORE_ITEM: ("STORE_SUBSCR",),
    Op.DIVIDE: ("BINARY_TRUE_DIVIDE",),
    Op.COPY: ("COPY", "DUP_TOP", "DUP_TOP_TWO"),
    Op.CALL: ("CALL", "CALL_KW", "CALL_FUNCTION", "CALL_FUNCTION_EX", "CALL_FUNCTION_KW", "CALL_METHOD"),
    Op.AWAIT: ("GET_AWAITABLE",),
    Op.ITERATE: ("GET_ITER",),
    Op.IMPORT: ("IMPORT_NAME",),
    Op.DISCARD: ("POP_TOP",),
    Op.JUMP: ("JUMP_ABSOLUTE", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT", "JUMP_FORWARD"),
    Op.EXIT: ("RAISE_VARARGS", "RERAISE", "RETURN_CONST", "RETURN_VALUE"),
    Op.OTHER: ("LOAD_FAST_AND_CLEAR",),
}
_OP_BY_NAME: Final = {name: op for op, names in _OPS.items() for name in names}
# A call to one of these does not affect a result, if its value is discarded.
_OUTPUTS: Final = frozenset(
    {"critical", "debug", "error", "exception", "getLogger", "info", "log", "print", "sleep", "warn", "warning"}
    | {"set_description", "set_postfix", "warning_once"}
)
_TERMINALS: Final = frozenset({"stderr", "stdout", "tqdm"})


@functools.lru_cache(CACHE_ENTRIES_MAX)
def list_statements(code: CodeType) -> list[Statement]:
    """Split `code` after each assignment, jump and discarded value.

    Statements like `log.info(...)` are left out, and so is a condition that guards only those.
    """
    instructions = list(_normalize(code))
    statements: list[Statement] = []
    start = 0
    while start < len(instructions):
        first = start
        while first + 1 < len(instructions) and instructions[first].op is Op.OTHER:  # The end of a loop or a block.
            first += 1
        if (end := _find_end_of_output(instructions, first)) is None:
            end = start
            while end + 1 < len(instructions) and instructions[end].op not in _ENDS:
                end += 1
            statements.append(instructions[start : end + 1])
        start = end + 1
    kept: list[Statement] = []
    for statement in reversed(statements):
        if not _skips_nothing(statement[-1], kept) or _may_have_effect(statement):
            kept.insert(0, statement)
    return kept


def find_operand(statement: Statement, end: int) -> int:
    """Return the start of the expression that ends before the index `end`, or 0 if a jump has cut it off."""
    values = 0
    for index in reversed(range(end)):
        values += statement[index].effect
        if values >= 1:
            return index
    return 0


def _normalize(code: CodeType) -> Iterator[Instruction]:
    cells = {*code.co_cellvars, *code.co_freevars}
    pending_effect = 0
    for each in dis.get_instructions(code):
        name, argument = each.opname, each.argval
        effect = pending_effect + dis.stack_effect(each.opcode, each.arg, jump=False)
        if name in _POPULATORS:
            pending_effect = effect
            continue
        pending_effect = 0
        if name == "KW_NAMES" and each.arg is not None:  # Python 3.11 does not resolve it.
            argument = code.co_consts[each.arg]
        if name in _OP_BY_NAME:
            op = _OP_BY_NAME[name]
            yield Instruction(op, argument, each.offset, effect, effect)
        elif "_FAST" in name and name != "DELETE_FAST":  # Since Python 3.13, an instruction can handle two variables.
            verbs = [word for word in name.split("_") if word in ("LOAD", "STORE")]
            extra = effect - verbs.count("LOAD") + verbs.count("STORE")
            for verb, variable in zip(verbs, argument if isinstance(argument, tuple) else [argument], strict=True):
                if verb == "STORE":
                    yield Instruction(Op.STORE_LOCAL, variable, each.offset, extra - 1)
                else:
                    yield Instruction(Op.CAPTURE if variable in cells else Op.LOCAL, variable, each.offset, extra + 1)
                extra = 0
        elif each.opcode in dis.hasjrel or each.opcode in dis.hasjabs:
            yield Instruction(
                Op.BRANCH, argument, each.offset, effect, dis.stack_effect(each.opcode, each.arg, jump=True)
            )
        elif name == "BINARY_OP" and each.argrepr in ("[]", "/"):
            yield Instruction(Op.ITEM if each.argrepr == "[]" else Op.DIVIDE, None, each.offset, effect)
        else:
            yield Instruction(Op.OTHER, name, each.offset, effect)


def _find_end_of_output(instructions: Statement, start: int) -> int | None:
    """If a statement like `log.info(...)` begins at `start`, return its last index."""
    if instructions[start].op not in (Op.GLOBAL, Op.LOCAL):
        return None
    names = [instructions[start].argument]
    while instructions[start + len(names)].op is Op.ATTRIBUTE:
        names.append(instructions[start + len(names)].argument)
    if names[-1] not in _OUTPUTS and not (names[-1] == "write" and _TERMINALS.intersection(names)):
        return None
    depth = 0
    depths_at_targets: dict[int, int] = {}
    for index in range(start, len(instructions)):
        each = instructions[index]
        depth = depths_at_targets.pop(each.offset, depth)
        if each.op in (Op.BRANCH, Op.JUMP):
            depths_at_targets[each.argument] = depth + each.jump_effect
        depth += each.effect
        if each.op is Op.AWAIT and depth == 1 and names[-1] == "sleep":
            return index
        if depth <= 0 or each.op is Op.EXIT:
            is_discarded = each.op is Op.DISCARD and instructions[index - 1].op is Op.CALL
            return index if is_discarded and not _has_destination(instructions[start:index]) else None
    return None


def _has_destination(call: Statement) -> bool:
    """Return whether `call` may write where the function can read, like `print(..., file=buffer)`."""
    if any(each.op in (Op.ATTRIBUTE, Op.GLOBAL) and each.argument in _TERMINALS for each in call):
        return False
    keywords = [each.argument for each in call if each.op is Op.CONSTANT and isinstance(each.argument, tuple)]
    return any("file" in names or "out" in names for names in keywords)


def _skips_nothing(last: Instruction, following: list[Statement]) -> bool:
    """Return whether `last` is a branch whose two ways lead to the same statement."""
    if last.op is not Op.BRANCH or last.effect != -1 or last.argument <= last.offset:
        return False
    skipped = [each for each in following if each[0].offset < last.argument]
    if len(skipped) == 1 and len(following) > 1:  # The compiler repeats a function's final `return None`.
        return _returns_none(following[0]) and _returns_none(following[1])
    return not skipped


def _may_have_effect(condition: Statement) -> bool:
    """Return whether `condition` calls anything but `len`, as in `if load(): print("Loaded")`."""
    lengths = sum(each.op is Op.GLOBAL and each.argument == "len" for each in condition)
    return sum(each.op is Op.CALL for each in condition) > lengths


def _returns_none(statement: Statement) -> bool:
    *rest, last = statement
    is_none = all(each.op is Op.CONSTANT and each.argument is None for each in rest)
    return last.op is Op.EXIT and last.argument is None and is_none

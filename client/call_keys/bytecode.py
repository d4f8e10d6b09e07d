"""Identifies Python code, and finds the names that it refers to."""

from __future__ import annotations

import dis
import functools
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path
from types import CodeType
from typing import Final, NamedTuple

from ...compat import code_name
from .hashing import hash_value

CACHE_ENTRIES_MAX: Final = 4096
# These count as libraries even when they are installed in editable mode.
_FRAMEWORKS: Final = frozenset({"torch", "transformers", "timm"})
_STDLIB: Final = sysconfig.get_path("stdlib")


class References(NamedTuple):
    """The sorted names that a function and its nested functions use."""

    variables: list[str]
    """Global variables and built-ins."""
    imports: list[str]
    attributes: list[str]
    """Attribute names, and string constants that could be passed to `getattr`."""


def package_of(module: str | None) -> str:
    return (module or "").partition(".")[0]


def is_library(module: str | None) -> bool:
    """Return whether `module` belongs to the standard library or an installed package, rather than to the user."""
    package = package_of(module)
    file = getattr(sys.modules.get(package), "__dict__", {}).get("__file__") or ""
    if package in sys.stdlib_module_names:  # The user's own `code.py` or `profile.py` may shadow it.
        return not file.endswith(".py") or file.startswith(_STDLIB)
    return package in _FRAMEWORKS or (package != "__main__" and _is_installed(package, file))


def package_version(module: str | None) -> str | bytes:
    """Return the version of a library without a build suffix such as `+cpu`, or else a hash of its source."""
    package = package_of(module)
    if package in sys.stdlib_module_names:
        return ""
    version = getattr(sys.modules.get(package), "__version__", None)
    return str(version).partition("+")[0] if isinstance(version, str) else _hash_package(package)


def describe_code(code: CodeType, *, by_source: bool) -> object:
    """Return a description of `code` that does not depend on its path.

    Source is the same for every Python version, but only bytecode is reliable for files edited since their import.
    """
    if by_source and (source := _hash_file(code.co_filename)):
        return source, code_name(code), code.co_firstlineno, sys.flags.optimize
    constants = [describe_code(c, by_source=False) if isinstance(c, CodeType) else c for c in code.co_consts]
    signature = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags, code.co_varnames
    return (
        sys.implementation.cache_tag,
        code.co_code,
        getattr(code, "co_exceptiontable", b""),
        code.co_names,
        signature,
        constants,
    )


@functools.lru_cache(CACHE_ENTRIES_MAX)
def find_references(code: CodeType) -> References:
    variables, imports, attributes = set(), set(), set()
    for block in _code_blocks(code):
        attributes |= {text for text in block.co_consts if isinstance(text, str) and text.isidentifier()}
        for instruction in dis.get_instructions(block):
            if instruction.opname.endswith("_GLOBAL") or instruction.opname == "LOAD_NAME":
                variables.add(instruction.argval)
            elif instruction.opname == "IMPORT_NAME":
                imports.add(instruction.argval)
            elif instruction.opcode in dis.hasname:
                attributes.add(instruction.argval)
    return References(sorted(variables), sorted(imports), sorted(attributes))


def has_relative_import(code: CodeType) -> bool:
    for block in _code_blocks(code):
        instructions = [each for each in dis.get_instructions(block) if each.opname != "EXTENDED_ARG"]
        for level, instruction in zip(instructions, instructions[2:], strict=False):
            if instruction.opname == "IMPORT_NAME" and level.argval:
                return True
    return False


def _code_blocks(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_blocks(constant)


@functools.lru_cache(CACHE_ENTRIES_MAX)
def _is_installed(package: str, file: str) -> bool:
    if "site-packages" in file or "dist-packages" in file:
        return True
    return file.endswith("__init__.py") and any(Path(file).parent.parent.glob(f"{package}-*.dist-info"))  # --target


@functools.lru_cache(CACHE_ENTRIES_MAX)
def _hash_package(package: str) -> bytes:
    folders = getattr(sys.modules.get(package), "__path__", ())
    return hash_value([_hash_file(str(file)) for folder in folders for file in sorted(Path(folder).rglob("*.py"))])


@functools.lru_cache(CACHE_ENTRIES_MAX)
def _hash_file(path: str) -> bytes | None:
    try:
        return hash_value(Path(path).read_bytes())
    except OSError:
        return None

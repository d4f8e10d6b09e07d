"""Identifies the user's modules that a function imports when it runs, without importing them.

Such an import is often there to spare a run with only hits from loading a framework.
"""

from __future__ import annotations

import ast
import functools
import importlib.util
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from ...client.call_keys.bytecode import CACHE_ENTRIES_MAX, is_library, package_of
from ...client.call_keys.hashing import hash_value
from .access_paths import Import
from .code_digests import describe_syntax


def list_modules(statement: Import, package: str | None) -> list[str]:
    """Return the absolute names of the modules that `statement` may load. The first is the one that it names."""
    with suppress(ImportError):
        module = importlib.util.resolve_name("." * statement.level + statement.module, package)
        return [module, *(f"{module}.{name}" for name in statement.names)]
    return []


@functools.lru_cache(CACHE_ENTRIES_MAX)
def list_sources(*modules: str) -> list[Path]:
    """Return the source files of those `modules` that are the user's, and of the user's modules that they import."""
    pending, sources = list(modules), []
    for module in pending:
        if (path := _find_source(module)) is not None and path not in sources:
            sources.append(path)
            package = module if path.stem == "__init__" else module.rpartition(".")[0]
            pending += [package] if package else []
            for statement in _list_imports(path):
                pending += list_modules(statement, package)
    return sources


def digest_sources(sources: list[Path]) -> str:
    return " ".join(_digest_source(path, path.stat().st_mtime_ns) for path in sources)


@functools.lru_cache(CACHE_ENTRIES_MAX)
def _digest_source(path: Path, modified_ns: int) -> str:
    return hash_value(describe_syntax(ast.parse(path.read_bytes()).body)).hex()


def _list_imports(path: Path) -> Iterator[Import]:
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (Import(alias.name, 0, ()) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield Import(node.module or "", node.level, tuple(alias.name for alias in node.names))


def _find_source(module: str) -> Path | None:
    package, *rest = module.split(".")
    if package in ("__main__", package_of(__name__)) or package in sys.stdlib_module_names or is_library(package):
        return None
    try:
        spec = importlib.util.find_spec(package)  # For a submodule, this would import the package.
    except (ImportError, ValueError):
        return None
    if spec is None:
        return None
    candidates = [Path(spec.origin)] if spec.origin and not rest else []
    for folder in spec.submodule_search_locations or () if rest else ():
        candidates += Path(folder, *rest, "__init__.py"), Path(folder, *rest).with_suffix(".py")
    for path in candidates:
        if path.suffix == ".py" and path.is_file() and {"site-packages", "dist-packages"}.isdisjoint(path.parts):
            return path
    return None

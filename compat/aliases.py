"""Keeps the import paths of earlier releases working, for programs and for pickles. `moved.py` lists them."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

from .moved import MOVED_MODULES, MOVED_NAMES, MOVED_PACKAGES

_PREFIX = "edgecache."


def _find_current_path(old_module: str) -> str | None:
    """Return the path that `old_module` has moved to as a whole, or None if it has not."""
    if old_module in MOVED_MODULES:
        return MOVED_MODULES[old_module]
    for old, current in MOVED_PACKAGES.items():
        if old_module == old or old_module.startswith(f"{old}."):
            return current + old_module.removeprefix(old)
    return None


def _existed(old_module: str) -> bool:
    current = _find_current_path(old_module)
    if current is not None:
        return find_spec(_PREFIX + current) is not None
    return any(name.startswith(f"{old_module}.") for name in MOVED_NAMES)


class AliasImporter:
    """Creates a stand-in for each old module. It runs last, so it never hides a real module."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith(_PREFIX) or not _existed(name.removeprefix(_PREFIX)):
            return None
        # Deriving from importlib.abc.Loader would import importlib.resources at every start.
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _AliasModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Replace the stand-in of a moved module with that module, so that assignments and patches reach it too."""
        path = _find_current_path(module.__name__.removeprefix(_PREFIX))
        if path is not None:
            current = import_module(_PREFIX + path)
            if not hasattr(current, "__path__"):  # A package keeps its stand-in.
                sys.modules[module.__name__] = current


class _AliasModule(ModuleType):
    def __init__(self, name: str) -> None:
        super().__init__(name)
        # With the path of the current package, Python would load a second copy of each module under its old name.
        self.__path__ = []

    def __getattr__(self, name: str) -> object:
        old_module = self.__name__.removeprefix(_PREFIX)
        if f"{old_module}.{name}" in MOVED_NAMES:
            module, _, attribute = MOVED_NAMES[f"{old_module}.{name}"].rpartition(".")
            return getattr(import_module(_PREFIX + module), attribute)
        current = _find_current_path(old_module)
        if current is None:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(import_module(_PREFIX + current), name)


def install() -> None:
    """Make the old paths importable."""
    sys.meta_path.append(AliasImporter())

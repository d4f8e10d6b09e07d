"""Keeps our wrappers out of the copies of a module's `__dict__`.

A wrapper is an instance attribute that is bound to its module, so in a copy it would run the original's weights.
`copy.copy`, `DataParallel` and libraries for meta-learning all make such copies. A wrapped module therefore gets a
dictionary in which a lookup by name finds the wrappers, but which does not list them.
"""

from __future__ import annotations

import gc
import inspect
import operator
import sys
import threading
from collections.abc import ItemsView, Iterator, KeysView, ValuesView
from typing import Any, Final, SupportsIndex

from torch import nn

from ...compat.pickled_paths import pickled_as
from ..guards import HidingDict
from ..model_cache import ModelCache

SAVED_WRAPPERS_ATTRIBUTE: Final = "_edgecache_wrappers"

_replacing = threading.RLock()


class MethodWrapper:
    """An instance attribute that behaves exactly like the method it replaces, and so is left out of fingerprints."""

    module: nn.Module
    name: str
    replaced: Any
    """The previous instance attribute, or None if the method comes from the class."""

    @property
    def is_saved(self) -> bool:
        """Whether deep copies and pickles of the module keep the wrapper, because the program asked for it."""
        return False

    def resolve_original(self) -> Any:
        """Return the original method. It is resolved on each use, so that patches to the class take effect."""
        cls = type(self.module)
        return self.replaced or inspect.getattr_static(cls, self.name).__get__(self.module, cls)

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        if self.is_saved:
            return super().__reduce_ex__(protocol)
        return operator.getitem, ((self.resolve_original(),), 0)  # This loads without edgecache.

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        # A caller may be about to fill the dictionary, as in `vars(twin).update(deepcopy(vars(model), memo))`.
        if not _has_other_references(self.module):
            hide_wrappers(self.module)


class Attributes(HidingDict):
    """A module's `__dict__`, whose listings and copies omit our entries. `dict.items` and `dict.values` show them."""

    __slots__ = ()

    def __iter__(self) -> Iterator[str]:  # Overriding this also makes `dict.update`, `|` and `**` use `keys`.
        return iter(self._split()[0])

    def __reversed__(self) -> Iterator[str]:
        return reversed(self._split()[0])

    def __len__(self) -> int:
        return len(self._split()[0])

    def keys(self) -> Any:
        return KeysView(self)

    def values(self) -> Any:
        return ValuesView(self)

    def items(self) -> Any:
        return ItemsView(self)

    def copy(self) -> dict[str, Any]:
        """Return a plain dictionary. `Module.__getstate__` calls this for deep copies and pickles too."""
        listed, saved = self._split()
        if saved:
            listed[SAVED_WRAPPERS_ATTRIBUTE] = _SavedWrappers(saved)
        return listed

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[Any, ...]:
        return dict, (), None, None, iter(self.items())

    def _split(self) -> tuple[dict[str, Any], dict[str, MethodWrapper]]:
        """Return the entries to list, and those among the others that a deep copy needs."""
        listed: dict[str, Any] = {}
        saved: dict[str, MethodWrapper] = {}
        for name, value in list(dict.items(self)):
            if name == SAVED_WRAPPERS_ATTRIBUTE or _is_automatic_cache(value):
                continue
            if not stands_for_method(value, name, self):
                listed[name] = value
            elif value.is_saved:
                saved[name] = value
        return listed, saved


class _SavedWrappers:
    """Does nothing in a shallow copy of a module. In a deep copy or a pickle, it gives the new module its wrappers."""

    def __init__(self, wrappers: dict[str, MethodWrapper]) -> None:
        self._wrappers = wrappers

    def __reduce__(self) -> tuple[Any, ...]:
        module = next(iter(self._wrappers.values())).module
        if (type(module).__reduce__, type(module).__reduce_ex__) != (object.__reduce__, object.__reduce_ex__):
            return type(None), ()  # Such a class may pass its dictionary as an argument, which must not refer to it.
        return _restore_wrappers, (module, self._wrappers)


@pickled_as("edgecache.client.integrations.torch_modules.attributes")
def _restore_wrappers(module: nn.Module, wrappers: dict[str, MethodWrapper]) -> None:
    """Pickled models refer to this function by its name."""
    vars(module).update(wrappers)


def hide_wrappers(module: nn.Module) -> None:
    """Give `module`, and every module that shares its dictionary, `Attributes` with the same entries."""
    if type(vars(module)) is not dict:
        return
    with _replacing:
        if type(vars(module)) is dict:
            owners = _list_owners(module)
            attributes = Attributes(vars(module))
            for owner in owners:
                object.__setattr__(owner, "__dict__", attributes)


def find_exposure(module: nn.Module) -> str | None:
    """Return why another module could run the wrappers of `module` in spite of `hide_wrappers`, or None."""
    if type(vars(module)) not in (dict, Attributes):
        return "its __dict__ is not a plain dictionary"
    if any(type(owner) is not type(module) for owner in _list_owners(module)):
        return "it shares its __dict__ with an object of another class"
    return None


def remove_wrappers(module: nn.Module) -> None:
    """Undo automatic caching in the attributes of `module`. The program's own `cached` stays."""
    attributes = vars(module)
    for name, value in list(dict.items(attributes)):
        if _is_automatic_cache(value):
            attributes.pop(name, None)
        elif isinstance(value, MethodWrapper) and not value.is_saved:
            if stands_for_method(value, name, attributes):
                attributes.pop(name, None)
            else:  # This includes the program's own references, as after `model.forward = model.forward_features`.
                attributes[name] = value.resolve_original()


def stands_for_method(value: Any, name: str, attributes: dict[str, Any]) -> bool:
    """Return whether `value` only wraps the method `name` that the owner of `attributes` has from its class."""
    if not issubclass(type(value), MethodWrapper):
        return False
    # A wrapper has no attributes yet while its module is being unpickled.
    return getattr(value, "name", None) == name and value.replaced is None and vars(value.module) is attributes


def _is_automatic_cache(value: Any) -> bool:
    return issubclass(type(value), ModelCache) and value.is_automatic  # `isinstance` raises for a dead weak proxy.


class _SoleOwner:
    """Shows how many references to an unshared dictionary this version of Python counts."""


def _has_other_references(module: nn.Module) -> bool:
    sole_owner = _SoleOwner()
    return sys.getrefcount(vars(module)) > sys.getrefcount(vars(sole_owner))


def _list_owners(module: nn.Module) -> list[object]:
    """Return the objects whose `__dict__` is that of `module`. Searching the heap is slow, but rarely necessary."""
    owners: list[object] = [module]
    if _has_other_references(module):
        for other in gc.get_referrers(vars(module)):
            if other is not module and getattr(other, "__dict__", None) is vars(module):
                owners.append(other)
    return owners

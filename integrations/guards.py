"""Detects changes to the Python objects that a digest was computed from, much faster than recomputing it."""

from __future__ import annotations

import weakref
from collections.abc import Collection, Mapping
from itertools import chain, repeat
from operator import is_
from typing import Any, Final

from ..client.call_keys.hashing import list_slots

MISSING: Final = object()


class HidingDict(dict[str, Any]):
    """A dictionary whose own views run in Python and omit some items. `Guards` reads all of its items instead."""

    __slots__ = ()


class Guards:
    """Reads mutable state and remembers the identity of every value that it returned.

    The values are kept alive, so their addresses cannot be reused. The checks loop in C, because a model has tens of
    thousands of attributes and they run on every call.
    """

    def __init__(self, root: object = None) -> None:
        """Refer to `root` weakly, so that it can own these guards without a reference cycle."""
        self._proxies = {} if root is None else {id(root): weakref.proxy(root)}
        self._empty: list[Collection[Any]] = []
        self._collections: list[Collection[Any]] = []
        self._lengths: list[int] = []
        self._members: list[object] = []
        self._attributes: tuple[list[Any], list[str], list[object]] = [], [], []
        self._variables: tuple[list[Any], list[str], list[object]] = [], [], []

    def read_members(self, collection: Collection[Any]) -> list[Any]:
        members = list(collection)
        if members:
            self._collections.append(collection)
            self._lengths.append(len(members))
            self._members += members
        else:
            self._empty.append(collection)
        return members

    def read_items(self, mapping: Mapping[Any, Any]) -> dict[Any, Any]:
        if isinstance(mapping, HidingDict):
            names = self.read_members(dict.keys(mapping))
            return dict(zip(names, self.read_members(dict.values(mapping)), strict=True))
        keys = self.read_members(mapping)
        return dict(zip(keys, self.read_members(mapping.values()), strict=True)) if keys else {}

    def read_attribute(self, owner: object, name: str) -> Any:
        """Return an attribute of `owner`, or `MISSING`."""
        return _record(self._attributes, self._proxies.get(id(owner), owner), name, getattr(owner, name, MISSING))

    def read_object(self, owner: object) -> dict[str, Any]:
        """Guard the class and every attribute of `owner`, and return the items of its `__dict__`."""
        for name in "__class__", *list_slots(type(owner)):
            self.read_attribute(owner, name)
        attributes = self.read_attribute(owner, "__dict__")
        return {} if attributes is MISSING else self.read_items(attributes)

    def read_variable(self, scope: dict[str, Any], name: str) -> Any:
        """Return one item of `scope`, or `MISSING`. The other items may change."""
        return _record(self._variables, scope, name, scope.get(name, MISSING))

    def hold(self) -> bool:
        """Return whether every read would return the same objects again."""
        owners, attribute_names, attributes = self._attributes
        scopes, variable_names, variables = self._variables
        return (
            not any(self._empty)
            and list(map(len, self._collections)) == self._lengths
            and all(map(is_, chain.from_iterable(self._collections), self._members))
            and all(map(is_, map(getattr, owners, attribute_names, repeat(MISSING)), attributes))
            and all(map(is_, map(dict.get, scopes, variable_names, repeat(MISSING)), variables))
        )


def _record(columns: tuple[list[Any], ...], *row: Any) -> Any:
    for column, value in zip(columns, row, strict=True):
        column.append(value)
    return row[-1]

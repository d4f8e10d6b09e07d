"""Computes the fields that an entry omits, when a program that does not know of the cache reads one.

An entry holds only a vision-language model's image tokens. On a plain output, the other fields would read as None.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import sys
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any, Final

from ...call_keys.bytecode import package_of

_COMPUTE: Final = "_edgecache_compute"
_IS_READY: Final = "_edgecache_is_ready"
_REBUILT: Final = "the output has been moved or converted, as mixed precision does"


class FieldUnavailable(RuntimeError):
    """An omitted field can no longer be computed. It is no `AttributeError`, which `getattr` would turn into None."""

    def __init__(self, cause: str) -> None:
        super().__init__(
            f"edgecache served these image features without the vision tower's hidden states, and cannot compute "
            f"them now because {cause}. Get them from model.get_image_features(), or do not use edgecache run."
        )


def defer_fields(output: Any, names: Sequence[str], compute: Callable[[], Any] | None) -> Any:
    """Return a copy of a transformers `output` that takes its fields `names` from `compute()` when one is read."""
    cls: Any = type(output)
    deferred = _copy_as(_derive_class(cls, tuple(names)), output)
    vars(deferred).update({**dict.fromkeys(names), _COMPUTE: compute, _IS_READY: True})
    return deferred


class _OmittedField:
    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, output: _DeferredOutput | None, _owner: type | None = None) -> Any:
        if output is None:
            return None
        output.complete_field(self._name)
        return vars(output).get(self._name)

    def __set__(self, output: _DeferredOutput, value: object) -> None:
        vars(output)[self._name] = value


class _DeferredOutput(OrderedDict[str, Any]):
    """Precedes an output's class among the bases of its replacement. Iteration sees only the fields that exist."""

    original_class: Any
    omitted_names: tuple[str, ...]

    def complete_field(self, name: object) -> None:
        if name in self.omitted_names and vars(self).get(str(name)) is None:
            self.complete_fields()

    def complete_fields(self) -> None:
        """Add the omitted fields, and put all in their usual order. Raises `FieldUnavailable` if it is too late."""
        state = vars(self)
        if not state.get(_IS_READY):  # The constructor is reading them, or they are there already.
            return
        if (compute := state.get(_COMPUTE)) is None:
            raise FieldUnavailable(_REBUILT)
        whole = compute()
        for name in self.omitted_names:
            if state.get(name) is None:
                setattr(self, name, getattr(whole, name))
        for name in filter(self.keys().__contains__, whole):
            self.move_to_end(name)
        state[_IS_READY] = False
        state.pop(_COMPUTE, None)

    def __getitem__(self, key: Any) -> Any:
        if isinstance(key, str):
            self.complete_field(key)
        else:  # The omitted fields shift the positions of the others.
            self.complete_fields()
        return self.original_class.__getitem__(self, key)

    def to_tuple(self) -> tuple[Any, ...]:
        # In every forward pass, transformers indexes an enclosing output, which converts this one and discards it.
        if package_of(sys._getframe(1).f_globals.get("__name__")) != "transformers":  # noqa: SLF001
            self.complete_fields()
        return tuple(self.values())

    def __contains__(self, key: object) -> bool:
        self.complete_field(key)
        return bool(self.original_class.__contains__(self, key))

    def get(self, key: str, default: Any = None) -> Any:
        self.complete_field(key)
        return self.original_class.get(self, key, default)

    def __repr__(self) -> str:
        return repr(_copy_as(self.original_class, self))

    def __copy__(self) -> Any:
        return _copy_as(type(self), self)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return _copy_as(type(self), self, lambda value: copy.deepcopy(value, memo))

    def __reduce_ex__(self, protocol: Any) -> Any:
        """What a program saves must be whole, and must load without edgecache."""
        try:
            self.complete_fields()
        except FieldUnavailable:
            return defer_fields, (_copy_as(self.original_class, self), self.omitted_names, None)
        return _copy_as(self.original_class, self).__reduce_ex__(protocol)


@functools.cache
def _derive_class(cls: Any, names: tuple[str, ...]) -> Any:
    def initialize(output: Any, /, *args: Any, **kwargs: Any) -> None:
        """Libraries move an output by passing its items to the constructor of its class."""
        cls.__init__(output, *args, **kwargs)
        vars(output)[_IS_READY] = not any(vars(output).get(name) is not None for name in names)

    members: dict[str, object] = {name: _OmittedField(name) for name in names}
    members |= {"original_class": cls, "omitted_names": names, "__init__": initialize, "__module__": __name__}
    return type(cls)(cls.__name__, (_DeferredOutput, cls), members)


def list_absent_fields(output: object, names: Sequence[str]) -> list[str]:
    """Return those of `names` that the class of a transformers `output` declares, but that it lacks."""
    if not (isinstance(output, OrderedDict) and dataclasses.is_dataclass(output)):
        return []
    return [field.name for field in dataclasses.fields(output) if field.name in names and field.name not in output]


def _copy_as(cls: Any, output: Any, convert: Callable[[Any], Any] = lambda value: value) -> Any:
    """Copy `output` without calling a constructor or reading any field through its class."""
    result = OrderedDict.__new__(cls)
    for name, value in OrderedDict.items(output):
        OrderedDict.__setitem__(result, name, convert(value))
    for name, value in vars(output).items():
        if name not in (_COMPUTE, _IS_READY):
            vars(result)[name] = convert(value)
        elif issubclass(cls, _DeferredOutput):
            vars(result)[name] = value
    return result

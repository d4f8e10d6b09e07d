"""Takes apart and rebuilds the containers in a model's result, without calling their constructors."""

from __future__ import annotations

import dataclasses
import sys
from collections import Counter, OrderedDict, UserDict, defaultdict
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

_BUILT_IN_TYPES: Final = (list, tuple, set, frozenset, dict, OrderedDict, Counter, SimpleNamespace)
DEFAULT_FACTORIES: Final = {
    cls.__name__: cls for cls in (bool, int, float, str, bytes, list, tuple, set, dict, Counter)
}
"""The factories that a `defaultdict` may have. Any other would be code, which an entry cannot hold."""
_PYDANTIC_SLOTS: Final = ("__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__")


class Container(NamedTuple):
    """The structure of a container. Its children are its items followed by its attributes."""

    type: type[Any]
    keys: Sequence[Any] = ()
    attributes: Sequence[str] = ()
    factory: str | None = None
    """For a `defaultdict`, the name of one of `DEFAULT_FACTORIES`."""

    def build(self, children: Sequence[Any]) -> Any:
        """Return a new container that holds `children`."""
        cls = self.type
        if cls in (list, set, frozenset):
            return cls(children)
        if cls is defaultdict:
            factory = None if self.factory is None else DEFAULT_FACTORIES[self.factory]
            return defaultdict(factory, zip(self.keys, children, strict=True))
        if issubclass(cls, tuple):
            return tuple.__new__(cls, children) if hasattr(cls, "_fields") else cls(children)
        is_mapping = issubclass(cls, dict)
        base: Any = OrderedDict if issubclass(cls, OrderedDict) else dict if is_mapping else object
        result = cls() if cls is SimpleNamespace else base.__new__(cls)
        for key, child in zip(self.keys, children, strict=False):
            base.__setitem__(result, key, child)
            if key in getattr(cls, "__dataclass_fields__", ()):
                object.__setattr__(result, key, child)
        for name, child in zip(self.attributes, children[len(self.keys) :], strict=True):
            object.__setattr__(result, name, child)
        return result


def is_container_type(cls: type) -> bool:
    """Return whether `cls` is a built-in container, a named tuple, a dataclass, a `UserDict` or a pydantic model.

    The models of transformers return dataclasses, and its processors return a `UserDict`.
    """
    if cls in _BUILT_IN_TYPES or UserDict in cls.__mro__ or _is_pydantic(cls):
        return True
    if issubclass(cls, tuple):
        return (hasattr(cls, "_fields") and not cls.__dictoffset__) or cls.__module__ == "torch.return_types"
    return dataclasses.is_dataclass(cls) and not issubclass(cls, list | set)


def take_apart(value: Any) -> tuple[Container, list[Any]] | None:
    """Return the structure and the children of `value`, or None if it is not a supported container."""
    cls = type(value)
    if cls is defaultdict and value.default_factory in (None, *DEFAULT_FACTORIES.values()):
        factory = getattr(value.default_factory, "__name__", None)
        return Container(cls, list(value), factory=factory), list(value.values())
    if not is_container_type(cls):
        return None
    if isinstance(value, list | tuple | set | frozenset):
        return Container(cls), list(value)
    items = dict(value.items()) if isinstance(value, dict) else {}
    fields = [field.name for field in dataclasses.fields(value)] if dataclasses.is_dataclass(value) else []
    fields += _PYDANTIC_SLOTS if _is_pydantic(cls) else ()
    own = getattr(value, "__dict__", {})
    attributes = {}
    for name in fields:
        if name in own or hasattr(value, name):  # Reading a field through its class may compute it.
            attributes[name] = own[name] if name in own else getattr(value, name)
    attributes |= own
    # A transformers output exposes each field both as an item and as an attribute.
    mirrored = [name for name in fields if name in items and items[name] is attributes.get(name)]
    names = [name for name in attributes if name not in mirrored]
    return Container(cls, list(items), names), [*items.values(), *(attributes[name] for name in names)]


def _is_pydantic(cls: type) -> bool:
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return base in cls.__mro__ and hasattr(cls, _PYDANTIC_SLOTS[0])

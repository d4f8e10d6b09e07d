"""Notices when a program has replaced an attention function, as SageAttention's instructions say to do.

A fingerprint identifies the attention functions of transformers and torch by the library's version, without following
what they call. The results of a replacement would therefore be stored under the keys of the original.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Collection, Iterable, Iterator
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, Final

from torch import nn

from ...client.call_keys.bytecode import find_references, is_library, package_of
from ...client.call_keys.hashing import Unhashable
from ..guards import MISSING, Guards

_SETTING: Final = "_attn_implementation"
# Any other name is a program's own addition to the registry, whose code the fingerprint covers.
_STANDARD_NAMES: Final = ("eager", "flash_attention", "flex_attention", "paged", "sdpa")
_FUNCTIONAL: Final = nn.functional.__name__


def check_attention(objects: Iterable[Any], layers: Collection[nn.Module], guards: Guards) -> None:
    """Raise `Unhashable` if `layers` would call a replaced attention function. `objects` are all that they reach."""
    search = _Search(guards)
    for value in objects:
        if type(value).__name__ == "AttentionInterface":
            for name in filter(value.__contains__, _find_implementations(layers)):
                if name.startswith(_STANDARD_NAMES):
                    search.check(f"transformers' attention function {name!r}", value[name])
                search.follow(value[name])
        elif type(value) is FunctionType and value.__code__.co_name == "multi_head_attention_forward":
            search.follow(value)


def _find_implementations(layers: Collection[nn.Module]) -> set[str]:
    """Return the registry's entries that the attention layers select. A VLM's language model may use another one."""
    classes = set(filter(_reads_setting, {type(layer) for layer in layers}))
    configs = [getattr(layer, "config", None) for layer in layers if type(layer) in classes]
    return {name for config in configs if isinstance(name := getattr(config, _SETTING, None), str)} or {"sdpa"}


def _reads_setting(cls: type[nn.Module]) -> bool:
    links = [link for base in cls.__mro__ for link in _unwrap(vars(base).get("forward"))]
    return any(type(link) is FunctionType and _SETTING in find_references(link.__code__).attributes for link in links)


class _Search:
    """Follows the global variables of attention code. `guards` notices later replacements."""

    def __init__(self, guards: Guards) -> None:
        self._guards = guards
        self._visited: set[FunctionType] = set()

    def check(self, name: str, value: object) -> None:
        """Raise `Unhashable` unless `value` is a function of torch or transformers, with at most their decorators."""
        links = list(_unwrap(value))
        wraps_native = len(links) > 1 and type(links[-1]) is BuiltinFunctionType
        if wraps_native or not all(map(self._is_original, links)):
            raise Unhashable(f"{name} has been replaced")

    def follow(self, value: object) -> None:
        """Check the functions that `value` calls, if it is attention code."""
        for link in _unwrap(value):
            if type(link) is FunctionType and link not in self._visited and _is_attention_code(link):
                self._visited.add(link)
                for name, callee in self._list_callees(link):
                    self.check(name, callee)
                    self.follow(callee)

    def _is_original(self, link: Any) -> bool:
        if type(link) is FunctionType:
            module = link.__globals__.get("__name__")  # Unlike `__module__`, this is not copied by `functools.wraps`.
            file = self._guards.read_attribute(link, "__code__").co_filename
            return _is_trusted(module) and file in (link.__globals__.get("__file__"), f"<frozen {module}>")
        if type(link) is BuiltinFunctionType or isinstance(link, type):
            return _is_trusted(link.__module__)
        return hasattr(link, "__wrapped__") and type(link).__name__ == "_lru_cache_wrapper"

    def _list_callees(self, function: FunctionType) -> Iterator[tuple[str, object]]:
        scope, references = function.__globals__, find_references(function.__code__)
        # transformers keeps the kernels that it loads on demand, such as FlashAttention's, in global variables.
        assigned = {each.argval for each in dis.get_instructions(function) if each.opname == "STORE_GLOBAL"}
        pending = [(scope, name) for name in references.variables if name not in assigned]
        modules = set()
        for owner, name in pending:
            value = self._guards.read_variable(owner, name)
            if isinstance(value, ModuleType):
                if package_of(value.__name__) == "torch" and value not in modules:
                    modules.add(value)
                    pending += [(vars(value), each) for each in references.attributes if each in vars(value)]
            elif value is not MISSING and callable(value) and type(value).__module__ != "typing":
                yield f"{owner['__name__']}.{name}", value


def _unwrap(value: object) -> Iterator[object]:
    """Yield `value`, and the functions that it wraps."""
    seen = set()
    while value is not None and id(value) not in seen:
        seen.add(id(value))
        yield value
        value = getattr(value, "__dict__", {}).get("__wrapped__")


def _is_attention_code(function: FunctionType) -> bool:
    module = function.__globals__.get("__name__", "")
    is_transformers = package_of(module) == "transformers" and ("attention" in module or "paged" in module)
    return is_transformers or module == _FUNCTIONAL


def _is_trusted(module: str | None) -> bool:
    package = package_of(module)
    return package in ("torch", "transformers") or (package in sys.stdlib_module_names and is_library(package))

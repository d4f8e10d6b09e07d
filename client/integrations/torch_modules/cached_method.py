"""The wrapper that replaces a method of a torch module. It falls back to the original whenever caching fails."""

from __future__ import annotations

import functools
import inspect
import logging
import re
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from contextvars import ContextVar
from types import FrameType
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import nn

from ....protocol.function_encoders import MODULE_PREFIX
from ..bytecode import package_of
from ..hashing import Unhashable
from ..model_cache import ModelCache
from .call import MISS, MethodState, ModuleCall, NativeRun
from .call_policy import CallPolicy, ImageTokenPolicy
from .fingerprint import NEEDS_GRADIENTS, Declaration, DeclaredFingerprinter, Fingerprinter
from .inputs import Arguments
from .object_graph import MethodWrapper
from .poolers import apply_pooler, has_separate_pooler
from .torch_internals import check_internals, is_tracing, list_tensors

if TYPE_CHECKING:
    from .native_runtime import NativeRuntime

# Other code reads these from a method, in addition to its signature.
_FORWARDED_ATTRIBUTES: Final = ("__name__", "__qualname__", "__code__", "__annotations__", "__globals__", "__self__")

# Set while a cached method runs, so that the methods it calls do not also cache their intermediate results.
_active_cache: ContextVar[ModelCache | None] = ContextVar("active_cache", default=None)
_log = logging.getLogger(__name__)


class CachedMethod(MethodWrapper):
    """Caches the method `name` of `module`. It is stored in the module and is copied and pickled with it."""

    # The pickles of earlier releases lack these.
    declaration: Declaration | None = None
    runtime = "torch"

    def __init__(
        self,
        module: nn.Module,
        name: str,
        cache: ModelCache,
        declaration: Declaration | None = None,
        runtime: str = "torch",
    ) -> None:
        current = vars(module).get(name)
        self.replaced = current.replaced if isinstance(current, CachedMethod) else current
        self.module, self.name, self.cache, self.declaration = module, name, cache, declaration
        self.runtime = runtime

    def __getstate__(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in ("module", "name", "cache", "replaced", "declaration", "runtime")}

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "make" in state:  # Pickled by an earlier release.
            method = state["make"]
            state = {"module": method.__self__, "name": method.__name__, "cache": state["_sharing"], "replaced": None}
        vars(self).update(state)

    @property
    def __wrapped__(self) -> Any:
        """The original method. It is resolved on each use, so that patches to the class take effect."""
        cls = type(self.module)
        return self.replaced or inspect.getattr_static(cls, self.name).__get__(self.module, cls)

    def __getattr__(self, name: str) -> Any:
        if name not in _FORWARDED_ATTRIBUTES:
            raise AttributeError(name)
        return getattr(self.__wrapped__, name)

    @property
    def __signature__(self) -> inspect.Signature:
        return inspect.signature(self.__wrapped__)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if torch.compiler.is_compiling() or is_tracing():
            if self.replaced is None:
                return getattr(type(self.module), self.name)(self.module, *args, **kwargs)
            return self.replaced(*args, **kwargs)
        outer_cache = _active_cache.get()
        if outer_cache is self.cache:
            return self.__wrapped__(*args, **kwargs)
        token = _active_cache.set(self.cache)
        try:
            policy = self._choose_policy(sys._getframe(1), kwargs)  # noqa: SLF001
            if self.runtime == "native":
                has_inner_cache = any(method.cache is not self.cache for method in find_cached_methods(self.module))
                is_nested = has_inner_cache or outer_cache is not None
                activation = self._native.activate(self.__wrapped__, args, kwargs, is_nested=is_nested)
                with self._native.fall_back(), activation as native, ExitStack() as cleanup:
                    return self._call(policy, args, kwargs, cleanup, native)
            with ExitStack() as cleanup:
                return self._call(policy, args, kwargs, cleanup)
        finally:
            _active_cache.reset(token)

    def _call(
        self,
        policy: CallPolicy,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        cleanup: ExitStack,
        native: NativeRun | None = None,
    ) -> Any:
        original, state = self.__wrapped__, self._state
        call = None
        try:
            check_internals()
            tensors = list_tensors((args, kwargs))
            self._check_call(tensors)
            if self.cache.probe_node():
                call = ModuleCall(state, policy, *_bind(original, args, kwargs), tensors, native)
                cleanup.callback(call.close)
                if (result := call.look_up()) is not MISS:
                    return apply_pooler(self.module, result) if has_separate_pooler(self.module, self.name) else result
        except Exception as error:
            call = None
            self._record_bypass(error)

        started = time.perf_counter()
        with nullcontext() if call is None else call.trace():
            result = original(*args, **kwargs)
        if call is not None:
            try:
                result = policy.trim(result)  # A miss returns the same fields as a hit.
                call.store(result, started)
            except Exception as error:
                self._record_bypass(error)
        return result

    def _check_call(self, tensors: list[torch.Tensor]) -> None:
        if not tensors:
            raise Unhashable("the call has no tensor argument")
        if torch.is_grad_enabled() and any(tensor.requires_grad for tensor in tensors):
            raise Unhashable(NEEDS_GRADIENTS)

    def _record_bypass(self, error: Exception) -> None:
        """Record why a call is not cached. Inspecting arbitrary objects can raise anything, so nothing is re-raised."""
        _log.debug("%s is not cached", self._state.encoder, exc_info=error)
        self.cache.statistics.record_bypass(str(error) if isinstance(error, Unhashable) else f"{error!r:.200}")

    def _choose_policy(self, caller: FrameType, kwargs: dict[str, Any]) -> CallPolicy:
        """Keep only the image tokens if they go straight to the language model, and the complete result otherwise."""
        is_internal = package_of(caller.f_globals.get("__name__")) == "transformers"
        is_accessor = caller.f_code.co_name.startswith("get_")  # Its own caller may be the user.
        wants_details = kwargs.get("output_hidden_states") or kwargs.get("output_attentions")
        if self.name == "get_image_features" and is_internal and not (is_accessor or wants_details):
            return ImageTokenPolicy(self.module.config)
        return CallPolicy()

    @functools.cached_property
    def _native(self) -> NativeRuntime:
        from .native_runtime import NativeRuntime

        return NativeRuntime(self.module, self.name, self._state.fingerprinter)

    @functools.cached_property
    def _state(self) -> MethodState:
        """Created on first use, because the module is still incomplete while it is being unpickled."""
        cls = type(self.module)
        is_portable = package_of(cls.__module__) in ("transformers", "timm", "torchvision")
        if self.declaration is not None:
            declared = DeclaredFingerprinter(self.module, self.name, self.declaration)
            return MethodState(self.cache, MODULE_PREFIX + self.declaration.name, declared, is_portable)
        encoder = MODULE_PREFIX + re.sub(r"\W", "_", cls.__name__, flags=re.ASCII)[:64]
        return MethodState(self.cache, encoder, Fingerprinter(self.module, self.name, self.replaced), is_portable)


def find_cached_methods(model: nn.Module) -> list[CachedMethod]:
    return [value for layer in model.modules() for value in vars(layer).values() if isinstance(value, CachedMethod)]


def _bind(method: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Callable[[Arguments], Any], Arguments]:
    """Name a call's arguments. Return a function that passes such arguments to `method` in the same way, and them."""
    parameters = inspect.signature(method).parameters
    names = [name for name, parameter in parameters.items() if parameter.kind is parameter.POSITIONAL_OR_KEYWORD]
    has_names = names[: len(args)] == list(parameters)[: len(args)] and len(args) <= len(names)
    positional: list[str | int] = [*names[: len(args)]] if has_names else [*range(len(args))]
    if not kwargs.keys().isdisjoint(positional):
        raise Unhashable("an argument was passed twice")

    def run(arguments: Arguments) -> Any:
        return method(*(arguments[name] for name in positional), **{name: arguments[name] for name in kwargs})

    return run, dict([*zip(positional, args, strict=True), *kwargs.items()])

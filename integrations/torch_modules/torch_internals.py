"""Reads the state that torch exposes only through private APIs, and verifies that those still work.

A private API can disappear, or survive with another meaning. If torch kept weights or hooks elsewhere, a fingerprint
would silently omit them. Each probe therefore changes some state through the public API, and checks that we see it.
"""

from __future__ import annotations

import functools
import logging
import sys
import threading
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any, Final

import torch
from torch import Tensor, nn

from ...client.call_keys.hashing import Unhashable

LAYER_STATE: Final = frozenset({"training", "_parameters", "_buffers", "_modules"})
"""The attributes of every `nn.Module` that affect its output, other than hooks."""
CALL_METHOD: Final = "_call_impl"
OPERATOR_MODULE: Final = "torch._ops"

_torch: Any = torch
_probing = threading.Lock()
_log = logging.getLogger(__name__)


def check_internals() -> None:
    """Raise `Unhashable` unless the functions and names in this module are valid for the installed torch."""
    with _probing:
        name = _find_changed_api()
    if name is not None:
        raise Unhashable(describe_change(name))


def describe_change(name: str) -> str:
    return f"torch {torch.__version__} has changed its private API {name}; upgrade edgecache or use an earlier torch"


def list_tensors(value: object) -> list[Tensor]:
    """Return the tensors in nested containers, including those that libraries have registered with torch."""
    return [leaf for leaf in _torch.utils._pytree.tree_leaves(value) if isinstance(leaf, Tensor)]


def count_writes(tensor: Tensor) -> int:
    return 0 if tensor.is_inference() else tensor._version


def get_hooks(layer: nn.Module) -> tuple[Mapping[int, Any], Mapping[int, Any]]:
    """Return the hooks that run before and after the `forward` of `layer`."""
    return layer._forward_pre_hooks, layer._forward_hooks


def get_global_hooks() -> tuple[Mapping[int, Any], Mapping[int, Any]]:
    """Return the hooks that run before and after the `forward` of every module."""
    return nn.modules.module._global_forward_pre_hooks, nn.modules.module._global_forward_hooks


def find_calling_module(frame: FrameType) -> nn.Module | None:
    """Return the module for which torch's code in `frame` is making a call, or None if it is other code."""
    module = frame.f_locals.get("self") if frame.f_globals is vars(nn.modules.module) else None
    return module if isinstance(module, nn.Module) else None


class _ProbeScripted(Exception):
    """Ends a probe before anything is compiled, which would change the names in the program's own TorchScript."""


class _ScriptProbe(nn.Module):
    pass


def register_script_hook(hook: Callable[[nn.Module], None]) -> str | None:
    """Call `hook` with each module before TorchScript compiles it. Return the name of an API that prevents that."""

    def prepare(module: nn.Module) -> nn.Module:
        if isinstance(module, _ScriptProbe):
            raise _ProbeScripted
        hook(module)
        return module

    _torch.nn.Module.__prepare_scriptable__ = prepare
    # A subclass of `ScriptModule` compiles its layers without calling their `__prepare_scriptable__`.
    with suppress(AttributeError):  # The probe reports it.
        create = _torch.jit._recursive.create_script_module

        @functools.wraps(create)
        def prepare_and_create(nn_module: nn.Module, *args: Any, **kwargs: Any) -> Any:
            if isinstance(nn_module, torch.jit.ScriptModule):
                prepare(nn_module)
            return create(nn_module, *args, **kwargs)

        _torch.jit._recursive.create_script_module = prepare_and_create
    return find_changed_script_api()


def find_changed_script_api() -> str | None:
    """Return the name of the first API through which TorchScript no longer calls the registered hook, or None."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # TorchScript is deprecated.
        if not run_probe(_probe_script_function):
            return "Module.__prepare_scriptable__"
        if not run_probe(_probe_script_class):
            return "jit._recursive.create_script_module"
    return None


def register_step_hook(hook: Callable[..., None]) -> None:
    """Call `hook` after each step of any optimizer. No result depends on it, so torch may lack the API."""
    with suppress(ImportError):
        from torch.optim.optimizer import register_optimizer_step_post_hook

        register_optimizer_step_post_hook(hook)


def is_tracing() -> bool:
    """Return whether `torch.jit.trace` is recording. If torch cannot tell, `check_internals` raises."""
    try:
        return bool(_torch.jit.is_tracing())
    except (AttributeError, TypeError):
        return False


def has_function_mode() -> bool:
    """Return whether this thread has a torch function mode, other than the one that sets the default device."""
    return any(type(mode).__name__ != "DeviceContext" for mode in _torch.overrides._get_current_function_mode_stack())


def has_dispatch_mode() -> bool:
    return bool(_torch._C._len_torch_dispatch_stack())


def has_forward_gradients() -> bool:
    return bool(_torch.autograd.forward_ad._current_level >= 0)


def create_dispatch_mode(observe: Callable[[Any, Any, Any], None]) -> Any:
    """Return a context manager that calls `observe(operator, args, kwargs)` before each of this thread's operators."""
    mode = _define_dispatch_mode()()
    mode.observe = observe
    return mode


def bind_arguments(operator: Any, args: Any, kwargs: Any) -> dict[str, Any]:
    """Return the arguments of a dispatched operator by name, including the defaults."""
    parameters = operator._schema.arguments
    values = {each.name: each.default_value for each in parameters}
    values.update(zip((each.name for each in parameters), args, strict=False))
    values.update(kwargs)
    return values


@functools.cache
def _define_dispatch_mode() -> Any:
    from torch.utils._python_dispatch import TorchDispatchMode

    class Observer(TorchDispatchMode):  # type: ignore[no-untyped-call]
        supports_higher_order_operators = True  # Otherwise, flex attention would raise in this mode.
        observe: Callable[[Any, Any, Any], None]

        def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            self.observe(operator, args, kwargs or {})
            return operator(*args, **(kwargs or {}))

    return Observer


@functools.cache
def _find_changed_api() -> str | None:
    """Return the name of the first API whose probe fails, or None."""
    return next((name for name, probe in _PROBES.items() if not run_probe(probe)), None)


def run_probe(probe: Callable[[], bool]) -> bool:
    """Return whether `probe` returns True. It runs on a new thread, where none of the caller's torch modes apply."""
    results = []

    def run() -> None:
        try:
            results.append(probe())
        except Exception:
            _log.debug("a probe of torch failed", exc_info=True)

    thread = threading.Thread(target=run, name="edgecache probe")
    thread.start()
    thread.join()
    return results == [True]


def _probe_leaves() -> bool:
    tensors = [torch.zeros(1), torch.zeros(1)]
    found = list_tensors(((tensors[0], None), {"nested": [tensors[1]]}))
    return list(map(id, found)) == list(map(id, tensors))


def _probe_writes() -> bool:
    tensor = torch.zeros(1)
    before = count_writes(tensor)
    return count_writes(tensor.zero_()) > before


def _probe_layer_state() -> bool:
    layer = nn.Module()
    layer.weight, layer.child = nn.Parameter(torch.zeros(1)), nn.Module()
    layer.register_buffer("mean", torch.zeros(1))
    state = vars(layer.eval())
    names = [list(state[table]) for table in ("_parameters", "_buffers", "_modules")]
    return names == [["weight"], ["mean"], ["child"]] and state["training"] is False


def _probe_calling_module() -> bool:
    class Probe(nn.Module):
        def forward(self) -> bool:
            return find_calling_module(sys._getframe(1)) is self

    # A program's global hooks must not see this call.
    return any(get_global_hooks()) or getattr(Probe(), CALL_METHOD)() is True


def _probe_script_function() -> bool:
    module = _ScriptProbe()
    try:
        return _torch.jit.script(module) is module  # TorchScript is turned off.
    except _ProbeScripted:
        return True


def _probe_script_class() -> bool:
    class Probe(torch.jit.ScriptModule, _ScriptProbe):
        pass

    try:
        Probe()
    except _ProbeScripted:
        return True
    return type(Probe) is type  # Without its metaclass, TorchScript is turned off.


def _sees_hooks(
    get_tables: Callable[[], tuple[Mapping[int, Any], ...]], *register_functions: Callable[..., Any]
) -> bool:
    def hook(*_arguments: object) -> None:
        pass

    for index, register in enumerate(register_functions):
        with register(hook):
            if hook not in list(get_tables()[index].values()):
                return False
    return True


def _probe_hooks() -> bool:
    layer = nn.Module()
    return _sees_hooks(lambda: get_hooks(layer), layer.register_forward_pre_hook, layer.register_forward_hook)


def _probe_global_hooks() -> bool:
    module = nn.modules.module
    return _sees_hooks(get_global_hooks, module.register_module_forward_pre_hook, module.register_module_forward_hook)


def _is_active_only_in(context: Any, is_active: Callable[[], bool]) -> bool:
    with context:
        was_active = is_active()
    return was_active and not is_active()


def _probe_forward_gradients() -> bool:
    # Levels belong to the process and cannot be nested, so one that the user has entered has to serve as the probe.
    return has_forward_gradients() or _is_active_only_in(_torch.autograd.forward_ad.dual_level(), has_forward_gradients)


_PROBES: Final[Mapping[str, Callable[[], bool]]] = {
    "_pytree.tree_leaves": _probe_leaves,
    "jit.is_tracing": lambda: _torch.jit.is_tracing() is False,
    "Tensor._version": _probe_writes,
    "Module._parameters, _buffers or _modules": _probe_layer_state,
    "Module._call_impl": lambda: hasattr(nn.Module, CALL_METHOD),
    "Module._forward_pre_hooks or _forward_hooks": _probe_hooks,
    "_global_forward_pre_hooks or _global_forward_hooks": _probe_global_hooks,
    "Module._call_impl's frame": _probe_calling_module,
    "_ops": lambda: type(torch.ops.aten.add).__module__ == OPERATOR_MODULE,
    "_get_current_function_mode_stack": lambda: _is_active_only_in(
        torch.overrides.TorchFunctionMode(), has_function_mode
    ),
    "TorchDispatchMode or _len_torch_dispatch_stack": lambda: _is_active_only_in(
        create_dispatch_mode(lambda *_: None), has_dispatch_mode
    ),
    "forward_ad._current_level": _probe_forward_gradients,
}

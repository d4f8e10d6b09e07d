"""Tests that a private torch API that is missing or has changed causes a bypass, never a crash or a wrong result."""

import importlib
import inspect
import os
import sys
import threading
import warnings

import edgecache
import pytest
import torch
from edgecache.integrations.torch_modules import methods as modules
from edgecache.integrations.torch_modules import random_operators, torch_internals
from torch import nn
from torch.utils import _python_dispatch, _pytree

from tests.client.forked import in_a_process
from tests.integrations.fake_client import FakeClient, settled

from .helpers import Net, images


@pytest.fixture(autouse=True)
def probe_again():
    def forget():
        torch_internals._find_changed_api.cache_clear()
        torch_internals._define_dispatch_mode.cache_clear()
        random_operators.can_trace_torch.cache_clear()

    forget()
    with torch.no_grad():
        yield
    forget()


class Hiding:
    """Shows edgecache an object whose attribute at `path` is replaced or missing, while torch itself keeps working."""

    def __init__(self, target, path, replacement):
        self._target, self._path, self._replacement = target, path, replacement

    def __getattr__(self, name):
        if name != self._path[0]:
            return getattr(self._target, name)
        if self._path[1:]:
            return Hiding(getattr(self._target, name), self._path[1:], self._replacement)
        if self._replacement is MISSING:
            raise AttributeError(name)
        return self._replacement


MISSING = object()
CHANGED = {
    "_torch.utils._pytree": None,
    "_torch.utils._pytree.tree_leaves": lambda value: _pytree.tree_leaves(value)[:1],
    "_torch.jit.is_tracing": lambda graph: False,
    "_torch.overrides._get_current_function_mode_stack": list,
    "_torch._C._len_torch_dispatch_stack": lambda: 0,
    "_torch.autograd.forward_ad._current_level": -1,
    "nn.modules.module._global_forward_pre_hooks": {},
    "nn.modules.module._global_forward_hooks": {},
}


def assert_bypassed(reason, caplog, model=None):
    """Check a cached module, a named one and a function with a model among its arguments."""
    model, client, pixels = model or Net(), FakeClient(), images(1)
    expected = model(pixels)
    function = edgecache.cached(lambda pixels, model: model(pixels), client=client, name="embed", version="1")
    assert torch.equal(function(pixels, model), expected)
    assert reason in "".join(edgecache.cache_info(function).bypasses)
    for identity in [{}, {"name": "net", "version": "1"}] if "private API" in reason else [{}]:
        caplog.clear()
        edgecache.cached(model, client=client, **identity)
        assert all(torch.equal(model(pixels), expected) for _ in range(2))
        assert caplog.text.count("Bypassing the cache") == 1
        assert reason in caplog.text
    settled()
    assert not client.stored


def test_installed_torch_passes_every_probe_whatever_the_caller_has_enabled():
    with torch.inference_mode(), torch.device("meta"), torch.autograd.forward_ad.dual_level():
        torch_internals.check_internals()
    assert not any(torch_internals.get_global_hooks())


def test_probes_draw_no_random_number():
    before = torch.get_rng_state()
    torch_internals.check_internals()
    assert random_operators.can_trace_torch()
    assert torch.equal(torch.get_rng_state(), before)


@pytest.mark.parametrize("is_missing", [True, False])
@pytest.mark.parametrize("path", CHANGED)
def test_private_function_or_variable(path, is_missing, monkeypatch, caplog):
    root, *rest = path.split(".")
    replacement = MISSING if is_missing else CHANGED[path]
    monkeypatch.setattr(torch_internals, root, Hiding(getattr(torch_internals, root), rest, replacement))
    assert_bypassed("private API", caplog)
    assert rest[-1] in caplog.text


@pytest.mark.parametrize("version", [property(lambda _: 0), property()], ids=["changed", "missing"])
def test_write_counter(version, monkeypatch, caplog):
    monkeypatch.setattr(torch.Tensor, "_version", version, raising=False)
    assert_bypassed("private API Tensor._version", caplog)


@pytest.mark.parametrize("name", ["_parameters", "_buffers", "_modules"])
def test_layer_state_under_another_name(name, monkeypatch, caplog):
    """Without the probe, the new attribute could pass for bookkeeping, and all weights would have the same key."""
    model = Net()

    def renamed_vars(layer):
        return {"_renamed" if key == name else key: value for key, value in vars(layer).items()}

    monkeypatch.setattr(torch_internals, "vars", renamed_vars, raising=False)
    assert_bypassed("private API Module._parameters, _buffers or _modules", caplog, model)


@pytest.mark.parametrize("register", ["register_forward_pre_hook", "register_forward_hook"])
def test_hooks_in_another_table(register, monkeypatch, caplog):
    elsewhere, original = nn.Module(), getattr(nn.Module, register)
    monkeypatch.setattr(nn.Module, register, lambda _, hook: original(elsewhere, hook))
    assert_bypassed("private API Module._forward_pre_hooks or _forward_hooks", caplog)


@pytest.mark.parametrize("constant", ["CALL_METHOD", "OPERATOR_MODULE"])
def test_name_that_torch_no_longer_has(constant, monkeypatch, caplog):
    monkeypatch.setattr(torch_internals, constant, "_gone")
    assert_bypassed("private API", caplog)


def test_missing_dispatch_mode(monkeypatch, caplog):
    monkeypatch.delattr(_python_dispatch, "TorchDispatchMode")
    assert_bypassed("private API TorchDispatchMode", caplog)


def test_importing_needs_no_private_module():
    def import_again():
        for name in [name for name in sys.modules if name.partition(".")[0] == "edgecache"]:
            del sys.modules[name]
        sys.modules["torch.utils._pytree"] = sys.modules["torch.utils._python_dispatch"] = None
        importlib.import_module("edgecache.integrations.plain_functions.model_arguments")
        assert importlib.import_module("edgecache.integrations.torch_modules.methods") is not modules

    assert os.waitpid(in_a_process(import_again), 0)[1] == 0


@pytest.mark.parametrize("is_missing", [True, False])
def test_tracer_of_random_operators(is_missing, monkeypatch, caplog):
    if is_missing:
        bind = torch_internals.bind_arguments
        monkeypatch.setattr(
            random_operators, "bind_arguments", lambda op, *rest: bind(Hiding(op, ["_schema"], MISSING), *rest)
        )
    else:
        monkeypatch.setattr(random_operators, "create_dispatch_mode", lambda _: torch.no_grad())
    model = edgecache.cached(Net(after=torch.rand_like), client=(client := FakeClient()))
    (company := threading.Thread(target=(done := threading.Event()).wait)).start()
    try:
        results = {model(images(1)).sum().item() for _ in range(3)}
    finally:
        done.set()
        company.join()
    settled()
    assert (len(results), client.stored) == (3, {})
    assert "private API __torch_dispatch__ or _schema" in caplog.text


@pytest.mark.parametrize(("method", "reason"), [(None, "TypeError"), (lambda _: "Renamed", "cannot hash")])
def test_type_of_quantized_weights(method, reason, monkeypatch, caplog):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model = Net(after=torch.ao.nn.quantized.dynamic.Linear(4, 2))
    monkeypatch.setattr(torch.ScriptObject, "_type", method, raising=False)
    assert_bypassed(reason, caplog, model)


@pytest.mark.slow
def test_compiled_model_that_is_not_recognized(monkeypatch, caplog):
    monkeypatch.setattr(modules, "_COMPILED_CHILD", "_gone")
    model, client = Net(), FakeClient()
    compiled = edgecache.cached(torch.compile(model, backend="eager"), client=client)
    assert torch.equal(compiled(images(1)), model(images(1)))
    settled()
    assert not client.stored
    assert "Bypassing the cache" in caplog.text


def test_wrapper_tensor_without_the_flatten_protocol(caplog):
    class Wrapper(torch.Tensor):
        __torch_dispatch__ = classmethod(lambda cls, *_arguments, **_options: torch.empty(1, device="meta"))

    model = Net()
    model.scale = torch.Tensor._make_wrapper_subclass(Wrapper, (1,))
    assert_bypassed("", caplog, model)


@pytest.mark.parametrize("name", ["__prepare_scriptable__", "create_script_module"])
def test_hook_that_torchscript_no_longer_calls(name, monkeypatch):
    compiler = torch.jit._recursive
    original = inspect.unwrap(compiler.create_script_module)
    monkeypatch.setattr(compiler, "create_script_module", original)
    monkeypatch.setattr(nn.Module, "__prepare_scriptable__", None, raising=False)
    assert torch_internals.register_script_hook(lambda _: None) is None
    if name == "create_script_module":
        compiler.create_script_module = original
    else:
        nn.Module.__prepare_scriptable__ = lambda module: module
    assert name in torch_internals.find_changed_script_api()

"""No failure of the cache reaches the program, and the program's own call runs at most once."""

import sys

import edgecache
import pytest
import torch
from edgecache.integrations.failures import OriginalCall
from edgecache.integrations.torch_modules import cached_method, call

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.torch_modules.helpers import Net, images, inference  # noqa: F401
from tests.integrations.torch_modules.layer_calls import layer_calls

# The guard itself, and what it needs in order to make the program's call.
GUARD = "failures.py", "contextlib.py"
SETUP = "__call__", "__init__", "__wrapped__", "enter_scope"


def fail_in(code):
    """Return a trace function that raises whenever `code` is called."""

    def trace(frame, event, _):
        if frame.f_code is code:
            raise ZeroDivisionError("injected")

    return trace


def list_our_functions(run):
    found = {}

    def trace(frame, event, _):
        code = frame.f_code
        is_setup = code.co_name in SETUP and code.co_filename.endswith(("cached_method.py", "call_scope.py"))
        is_setup = is_setup or code.co_name == "resolve_original"
        is_ours = "/integrations/" in code.co_filename and "/tests/" not in code.co_filename
        if is_ours and not is_setup and not code.co_filename.endswith(GUARD) and code.co_name != "_observe":
            found[code] = None

    run_traced(trace, run)
    return list(found)


def run_traced(trace, run):
    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        return run()
    finally:
        sys.settrace(previous)


@pytest.mark.slow
@pytest.mark.parametrize("is_hit", [False, True])
def test_failure_in_any_function_of_ours_leaves_the_result_unchanged(is_hit):
    client = FakeClient()

    def prepare():
        torch.default_generator.manual_seed(0)  # `torch.manual_seed` formats a stack trace for each kind of GPU.
        client.stored.clear()
        model = edgecache.cached(Net(), client=client)
        if is_hit:
            model(images(1))
            settled()
        return model

    model = prepare()
    expected = Net.forward(model, images(1))
    functions = list_our_functions(lambda: model(images(1)))
    assert len(functions) > 40
    for code in functions:
        settled()
        model = prepare()
        assert torch.equal(run_traced(fail_in(code), lambda: model(images(1))), expected), code  # noqa: B023


@pytest.mark.parametrize("step", ["look_up", "trace", "store", "close"])
def test_programs_call_runs_once_whichever_step_fails(step, monkeypatch):
    model = edgecache.cached(Net(), client=FakeClient())
    monkeypatch.setattr(call.ModuleCall, step, lambda *_: 1 / 0)
    with layer_calls(model.conv) as calls:
        model(images(1))
    assert len(calls) == 1
    assert "ZeroDivisionError" in str(edgecache.cache_info(model).bypasses)


@pytest.mark.parametrize("does_cleanup_fail", [False, True])
def test_programs_exception_passes_through_without_ours_and_without_a_second_call(does_cleanup_fail, monkeypatch):
    model = edgecache.cached(Net(), client=FakeClient())
    if does_cleanup_fail:
        monkeypatch.setattr(call.ModuleCall, "close", lambda _: 1 / 0)
    with layer_calls(model.conv) as calls, pytest.raises(RuntimeError, match="channels") as caught:
        model(images(1)[:, :2])
    assert (len(calls), caught.value.__context__) == (1, None)
    assert not edgecache.cache_info(model).bypasses


def test_failure_to_report_a_failure_is_contained_too():
    assert OriginalCall(lambda: 7).serve(lambda: 1 / 0, lambda reason: 1 / 0) == 7


def test_torch_without_a_function_that_we_call_first_runs_the_model(monkeypatch):
    model = edgecache.cached(Net(), client=FakeClient())
    monkeypatch.setattr(cached_method, "is_recording_graph", lambda _: torch.compiler.missing())
    assert torch.equal(model(images(1)), Net.forward(model, images(1)))

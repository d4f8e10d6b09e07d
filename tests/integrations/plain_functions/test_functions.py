import asyncio
import inspect
import os
import pickle
import threading
from collections import UserDict
from pathlib import Path
from types import SimpleNamespace

import edgecache
import numpy as np
import pytest
import torch
from PIL import Image

from tests.integrations.fake_client import FakeClient, settled

from .helpers import bypasses, wrap
from .helpers import environment as environment


@pytest.mark.parametrize(
    "factory",
    [bytes, str, np.ones, torch.ones, lambda n: Image.new("L", (2, 2), n), lambda n: UserDict(pixels=torch.ones(n))],
)
def test_inputs_are_identified_by_content(factory):
    embed, calls = wrap()
    (
        embed(factory(1)),
        embed(image=factory(1)),
        embed(factory(2)),
        embed(factory(2), a=1, b=2),
        embed(factory(2), b=2, a=1),
    )
    info = edgecache.cache_info(embed)
    assert (len(calls), info.misses, info.hits) == (3, 3, 2)


@pytest.mark.parametrize(
    "factory", [str, Path, lambda path: [{"a": path}], lambda path: SimpleNamespace(a={path}), lambda p: np.array([p])]
)
def test_paths_are_identified_by_content(factory):
    embed, calls = wrap()
    Path("copy.jpg").write_text("red")
    embed(factory("frame.jpg")), embed(factory("copy.jpg"))
    assert len(calls) == 1
    Path("frame.jpg").write_text("tan")
    embed(factory("frame.jpg"))
    assert len(calls) == 2


def test_prompts_that_match_identical_files_stay_distinct():
    Path("cat").touch(), Path("horse").touch()
    embed, _ = wrap(len)
    assert (embed("cat"), embed("horse")) == (3, 5)


def test_hit_is_an_independent_copy_with_the_same_types():
    def compute(_):
        return {"tokens": torch.ones(1, 2, 3).bfloat16(), "rest": (np.arange(3.0), [0.1], "cat", None)}

    embed, calls = wrap(compute)
    for _ in range(3):
        result = embed(b"")
        assert repr(result) == repr(compute(b""))
        result["tokens"].zero_()
        settled()
    assert len(calls) == 1


CYCLE = []
CYCLE.append(CYCLE)


@pytest.mark.parametrize(
    ("argument", "function", "reason"),
    [
        (object(), id, "type object"),
        (CYCLE, len, "contains itself"),
        (".", len, "directory"),
        (os.devnull, len, "device"),
        ("elsewhere.jpg", len, "does not exist"),
        ("http://camera.invalid/now", len, "URL"),
        ("frame.jpg", lambda path: Path(path).write_text(Path(path).read_text() + "!"), "modified"),
        (np.ones(2), lambda pixels: pixels.__imul__(2), "modified"),
        (torch.ones(1, requires_grad=True), len, "gradients"),
        (b"", lambda _: torch.ones(1, requires_grad=True), "gradients"),
        (b"", lambda _: object(), "type object"),
    ],
)
def test_unsafe_calls_are_bypassed_with_one_warning(argument, function, reason, caplog):
    client = FakeClient()
    embed, calls = wrap(function, client=client)
    embed(argument), embed(argument), settled()
    results = [features for features in client.stored.values() if "secret" not in features.note]
    assert (len(calls), len(caplog.records), results) == (2, 1, [])
    assert reason in bypasses(embed)


def test_callers_torch_modes_apply_and_are_in_the_key():
    embed, calls = wrap(torch.nn.Linear(2, 2))
    with torch.no_grad():
        assert embed(torch.ones(2)).equal(embed(torch.ones(2)))
        assert len(calls) == 1
        with torch.autocast("cpu"):
            assert embed(torch.ones(2)).dtype is torch.bfloat16
    assert embed(torch.ones(2)).requires_grad


@pytest.mark.parametrize("factory", [list, tuple, np.array, torch.tensor])
@pytest.mark.parametrize(
    "output", [list, np.array, torch.tensor, lambda rows: ({"a": np.array(rows), "b": None}, list(map(str, rows)))]
)
def test_only_the_misses_of_a_batch_are_computed(factory, output):
    def compute(batch):
        return output([[float(item), 0.5] for item in batch])

    embed, calls = wrap(compute, batched=True)
    for batch in ([1, 2], [3, 2, 4, 1], [4, 4, 1], [2], []):
        assert repr(embed(factory(batch))) == repr(compute(batch))
    assert repr(calls) == repr([factory([1, 2]), factory([3, 4]), factory([])])


def test_repeated_inputs_get_separate_results():
    embed, _ = wrap(lambda batch: [[item] for item in batch], batched=True)
    embed([1])
    first, second = embed([1, 1])
    assert first is not second


@pytest.mark.parametrize(
    "compute",
    [
        lambda batch: np.ones((len(batch), max(batch))),
        lambda batch: [item for item in batch if item != 2],
        lambda batch: batch.sort() or list(batch),
        sum,
    ],
    ids=["pads", "filters", "sorts", "reduces"],
)
def test_batch_dependent_functions_give_their_uncached_results(compute):
    embed, _ = wrap(compute, batched=True)
    for batch in ([1], [3, 2, 1], [3], [2, 1]):
        assert repr(embed(list(batch))) == repr(compute(batch))
    assert bypasses(embed)


def test_single_input_to_a_batched_function_is_bypassed():
    embed, _ = wrap(len, batched=True)
    assert embed("cat") == 3
    assert "but got str" in bypasses(embed)


async def test_async_function_runs_in_the_callers_task():
    calls = []

    @edgecache.cached(name="model", version=1, client=FakeClient(), batched=True)
    async def embed(batch, scale=2):
        calls.append((batch, asyncio.current_task()))
        return [item * scale for item in batch]

    assert inspect.iscoroutinefunction(embed)
    assert (embed.__name__, str(inspect.signature(embed))) == ("embed", "(batch, scale=2)")
    assert [await embed([1]), await embed([2, 1]), await embed([1], scale=3)] == [[2], [4, 2], [3]]
    assert calls == [(batch, asyncio.current_task()) for batch in ([1], [2], [1])]


def test_exceptions_propagate():
    embed, calls = wrap(lambda value: 1 / value)
    with pytest.raises(ZeroDivisionError):
        embed(0)
    assert calls == [0]


@pytest.mark.parametrize("responses", range(4))
def test_dying_node_never_fails_the_function(responses):
    client = FakeClient()
    client.fails_after = responses
    embed, _ = wrap(lambda _: threading.get_ident(), client=client)
    assert set(map(embed, range(3))) == {threading.get_ident()}


def test_function_faster_than_a_lookup_is_still_cached():
    embed, calls = wrap(abs)
    for number in 2 * [*range(20)]:
        embed(number)
    assert (len(calls), bypasses(embed)) == (20, "")


def test_rewrapping_replaces_the_name_and_version():
    client = FakeClient()
    embed, calls = wrap(client=client)
    for name, version in [("model", "1"), ("model", "2"), ("other", "2"), ("model", 1)]:
        embed = edgecache.cached(embed, name=name, version=version, client=client)
        embed(b""), settled()
    assert len(calls) == 3


@pytest.mark.parametrize("options", [{"name": None}, {"version": None}, {"version": 1.1}, {"name": "x" * 999}])
def test_invalid_identity_is_rejected(options):
    with pytest.raises(edgecache.InvalidValue, match="name"):
        wrap(**options)


def test_decorated_method_receives_its_instance():
    class Model:
        @edgecache.cached(name="model", version="1", client=FakeClient())
        def embed(self, image):
            return type(self), image

    assert Model().embed(1) == (Model, 1)


def test_wrapper_can_be_pickled():
    embed = edgecache.cached(abs, name="model", version="1", client=FakeClient())
    assert pickle.loads(pickle.dumps(embed))(-1) == 1  # noqa: S301

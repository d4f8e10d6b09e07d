"""A procedure, or a bound method that keeps arrays in its instance, always runs."""

import asyncio

import edgecache
import numpy as np
import pytest
import torch
from edgecache.integrations.plain_functions import side_effects

from tests.integrations.fake_client import FakeClient, settled

from .helpers import bypasses
from .helpers import cache as cache
from .helpers import environment as environment
from .helpers import url as url
from .predictor import create_predictor

CHANGES = [
    "self.added = np.full(2, n)",
    "self.array = np.full(2, n)",
    "self.array[-1] = n",
    "self.array = None",
    "self.strided[-1, -1] = n",
    "self.tensor.data[0] = n",
    "self.tensor.numpy()[0] = n",
    "self.nested.a[0]['b'][0][0].append(torch.ones(1))",
    "self.files[500] = ('name', np.ones(1))",
    "self.arrays[500][0] = n",
    "self.recent.append(np.ones(1))",
    "self.objects[0][0] = n",
    "self.shared.append(np.ones(1))",
    "self.selected = self.nested.states[n]",
]


@pytest.fixture(autouse=True)
def _forget_histories():
    side_effects.get_history.cache_clear()


def wrap(function, client, **options):
    settled()
    return edgecache.cached(function, name="predictor", version="1", client=client, **options)


@pytest.mark.slow
@pytest.mark.parametrize("statement", CHANGES)
def test_method_that_changes_an_array_runs_even_for_the_same_image_twice(statement, caplog):
    predictor, client = create_predictor(statement), FakeClient()
    set_image = wrap(predictor, client)
    for image in 1, 1, 2, 1:
        set_image(image)
        settled()
    assert (predictor.calls, client.stored) == (4, {})
    assert caplog.text.count("changes an array or tensor in its Predictor") == 1


async def test_async_method_stays_bypassed_when_it_is_wrapped_again():
    predictor, client = create_predictor("self.array[0] = n"), FakeClient()
    for image in 1, 1, 2, 1:
        await wrap(predictor.set_image, client)(image)
        assert predictor.array[0] == image


def test_change_during_a_bypassed_call_counts():
    predictor = create_predictor("self.array[0] = 1")
    set_image = wrap(predictor, FakeClient())
    for image in object(), 1, 1:
        set_image(image)
    assert predictor.calls == 3


@pytest.mark.parametrize(
    ("statement", "options"),
    [
        ("self.total += 1", {"ignore": ["self.calls", "self.total"]}),
        ("self.files.append({'ms': 0.1})", {"ignore": ["self.calls", "self.files"]}),
        ("self.array[0] = n", {"ignore": "self"}),
    ],
)
def test_counters_and_ignored_instances_are_cached(statement, options):
    predictor, client = create_predictor(statement, 7), FakeClient()
    for _ in range(2):
        wrap(predictor, client, **options)(1)
    assert predictor.calls == 1


@pytest.mark.slow
@pytest.mark.parametrize("image", [1, "frame.jpg", ("frame.jpg", 2)])
def test_unchecked_none_is_replaced_but_other_results_still_hit(cache, image):
    predictor = create_predictor("pass")
    wrap(lambda n: None, cache)(image)
    wrap(lambda n: 7, cache)(2)
    assert wrap(predictor, cache, check_code=False)(2) == 7
    for _ in range(3):
        wrap(predictor, cache, check_code=False)(image)
    assert predictor.calls == 1


class Segmenter(torch.nn.Module):
    def set_image(self, n):
        self.features = torch.full((1,), n)


def test_state_inside_a_torch_model_counts_through_the_key():
    model = Segmenter().eval()
    set_image = wrap(model.set_image, FakeClient())
    for image in 1, 1, 2, 2, 1, 1, 2:
        set_image(image)
        assert model.features.item() == image
    assert "changed during the call" in bypasses(set_image)


def test_model_that_is_loaded_by_the_first_call_is_cached():
    predictor = create_predictor("if self.calls == 1: self.model = torch.nn.Linear(1, 1).eval()", 7)
    embed = wrap(predictor, FakeClient(), ignore="self.calls")
    for _ in range(4):
        embed(1)
    assert predictor.calls == 1


def test_instance_that_is_too_large_to_check_bypasses(monkeypatch):
    monkeypatch.setattr(side_effects, "OBJECTS_MAX", 100)
    embed = wrap(create_predictor("pass"), client := FakeClient())
    embed(1)
    settled()
    assert ("more than 100 objects" in bypasses(embed), client.stored) == (True, {})


def test_none_that_followed_an_uncached_warm_up_is_no_hit_for_a_fresh_instance():
    class Predictor:
        def __init__(self):
            self.features = np.zeros(4)

        def set_image(self, n):
            if n is None:
                return "no image"
            self.features[:] = n
            return None

    warm, fresh, client = Predictor(), Predictor(), FakeClient()
    wrap(warm.set_image, client)(None)
    warm.set_image(1)
    for predictor in warm, fresh:
        wrap(predictor.set_image, client)(1)
    assert fresh.features[0] == 1


@pytest.mark.parametrize(
    ("images", "options"),
    [([11, 12], {}), (["frame.jpg", 13], {}), ([11, 12], {"key": str}), ([[11, 12], [12, 13]], {"batched": True})],
)
def test_procedure_always_runs(cache, images, options):
    opened = []
    set_image = wrap(lambda image: opened.append(image), cache, **options)
    for image in 3 * images:
        set_image(image)
    assert opened == 3 * images
    assert not set_image.is_cached(images[0])


async def test_concurrent_calls_of_an_async_procedure_all_run(cache):
    opened = []

    async def set_image(image):
        await asyncio.sleep(0.01)
        opened.append(image)

    await asyncio.gather(*map(wrap(set_image, cache), [21, 21, 21]))
    assert opened == [21, 21, 21]


def test_none_hits_once_the_function_has_returned_or_hit_something_else():
    client = FakeClient()

    def list_computed(*images):
        computed = []

        def detect(count):
            computed.append(count)
            return count or None

        for count in images:
            assert wrap(detect, client)(count) == (count or None)
        return computed

    assert list_computed(0, 0, 1, 0) == [0, 0, 1]
    for version in range(side_effects.HISTORIES_MAX):  # The function is forgotten, as in a new process.
        side_effects.get_history("other", str(version), None)
    assert list_computed(0, 1, 0) == [0]


def test_none_within_a_batch_hits_in_a_new_process():
    client = FakeClient()
    for _ in range(2):
        side_effects.get_history.cache_clear()
        detect = wrap(lambda images: [None] * len(images), client, batched=True)
        assert detect([1, 2]) == [None, None]
    assert detect.cache_info().hits == 2

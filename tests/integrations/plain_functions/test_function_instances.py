"""Bound methods, callable objects and closures, whose results depend on more than their arguments."""

from functools import partial

import edgecache
import pytest
import torch

from tests.integrations.fake_client import FakeClient, settled


def create_model(weight):
    model = torch.nn.Linear(1, 1, bias=False).eval()
    model.weight.data.fill_(weight)
    return model


class Extractor:
    def __init__(self, weight):
        self.parts = {"model": create_model(weight)}

    @torch.no_grad()
    def embed(self, number):
        return self.parts["model"](torch.tensor([float(number)])).item()

    def __call__(self, number):
        return self.embed(number)


@pytest.fixture
def cache():
    client = FakeClient()

    def wrap(function, **options):
        settled()
        return edgecache.cached(function, name="model", version="1", client=client, **options)

    return wrap


@pytest.mark.parametrize("key", [None, lambda number: number])
@pytest.mark.parametrize("bind", [lambda extractor: extractor, lambda extractor: extractor.embed])
def test_bound_instance_counts_by_its_models(cache, bind, key):
    assert [cache(bind(Extractor(weight)), key=key)(3) for weight in (2, 5)] == [6, 15]
    extractor = Extractor(2)
    embed = cache(bind(extractor), key=key)
    assert (embed(3), embed.cache_info().hits) == (6, 1)
    extractor.parts["model"].weight.data.fill_(7)
    assert embed(3) == 21


def test_ignored_instance_shares_results_with_other_implementations(cache):
    cache(lambda number: -1.5)(3)
    assert cache(Extractor(2).embed, ignore="self", check_code=False)(3) == -1.5


class Scaler:
    def __init__(self, factor):
        self.options, self.calls = {"factor": factor}, id(self)

    def __call__(self, number):
        self.calls += 1
        return self.options["factor"] * number


def close_over_model(weight):
    model = create_model(weight)
    return lambda number: model.weight.item() * number


@pytest.mark.parametrize(
    "create",
    [Scaler, close_over_model, lambda k: lambda number: k * number, lambda k: partial(lambda a, b: a * b, k)],
)
def test_other_values_miss_and_are_reported(cache, caplog, create):
    for factor, expected in ((2, 0), (2, 1), (5, 0)):
        embed = cache(create(factor))
        assert (embed(3), embed.cache_info().hits) == (3 * factor, expected)
    assert caplog.text.count("shares no results") == 1

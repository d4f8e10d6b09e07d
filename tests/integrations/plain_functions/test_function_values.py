"""Models as arguments, odd inputs in a batch, and the standard library's types."""

import copy
import gc
import pickle
import weakref
from collections import defaultdict
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from uuid import UUID
from zoneinfo import ZoneInfo

import edgecache
import pytest
import torch
from torch import nn

from tests.integrations.fake_client import FakeClient

VALUES = [
    datetime(2024, 10, 27, 2, 30, 0, 5, ZoneInfo("Europe/Paris"), fold=1),
    datetime(2024, 1, 2, tzinfo=timezone(timedelta(hours=-3), "local")),
    datetime(2024, 1, 2, tzinfo=timezone.utc),
    datetime(2024, 1, 2),
    date(2024, 1, 2),
    time(1, 2),
    timedelta(-1, 2, 3),
    UUID(int=7),
    defaultdict(list, a=[1]),
    defaultdict(int, a=[1]),
    defaultdict(None, a=[1]),
    2**64,
    -(2**63) - 1,
    {3**200: 1},
]


def cache(**options):
    return edgecache.cached(name="model", version="1", client=FakeClient(), **options)


def counts(function):
    info = function.cache_info()
    return info.hits, info.misses


def test_standard_types_are_exact_as_arguments_and_results():
    echo = cache()(lambda value: value)
    for _ in range(2):
        assert [repr(echo(value)) for value in VALUES] == list(map(repr, VALUES))
    assert counts(echo) == (len(VALUES), len(VALUES))


def test_date_from_a_file_name_is_not_returned_for_a_copy(tmp_path):
    taken = cache()(lambda path: date.fromisoformat(Path(path).stem))
    for day in (1, 2):
        (path := tmp_path / f"2024-01-0{day}.jpg").write_text("same")
        assert taken(path).day == day


@pytest.mark.parametrize(("value", "advice"), [(Decimal(1), "str(value)"), (object(), "arrays, tensors")])
def test_warning_says_what_to_return_instead(caplog, value, advice):
    cache()(lambda _: value)(1)
    assert f"instead, return {advice}" in caplog.text


@pytest.mark.parametrize("key", [None, lambda text: object() if "//" in text else text])
def test_only_the_inputs_without_a_key_are_computed_again(key):
    batches = []

    @cache(batched=True, key=key)
    def measure(texts):
        batches.append(texts)
        return [Decimal(1) if text == "odd result" else len(text) for text in texts]

    texts = ["a", "https://example.com shows a cat", "bb", "a", "odd result"]
    assert measure(texts) == measure(texts) == [1, 31, 2, 1, 1]
    assert batches[-1] == [texts[1], texts[4]]
    assert measure(texts[1:2]) == [31]
    assert measure.is_cached(["a", "bb"])
    assert not measure.is_cached(texts[:2])


def create_model(seed):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(2, 2), nn.ReLU()).eval()


class Extractor:
    def __init__(self, seed):
        self.model, self.transform = create_model(seed), nn.Flatten(0)


class Network(nn.Module):
    def __init__(self, seed):
        super().__init__()
        self.model = create_model(seed)
        self.eval()


@pytest.mark.parametrize("holder", [Extractor, Network])
def test_instances_share_results_only_if_their_weights_are_equal(monkeypatch, caplog, holder):
    @cache()
    @torch.no_grad()
    def embed(self, number):
        return self.model[0](torch.full((2,), number))

    monkeypatch.setattr(holder, "embed", embed, raising=False)
    first = holder(1).embed(1.0)
    assert holder(1).embed.is_cached(1.0)
    assert torch.equal(holder(1).embed(1.0), first)
    assert not torch.equal(holder(2).embed(1.0), first)
    assert counts(embed) == (1, 2)
    assert "cannot be hashed" not in caplog.text


def test_model_argument_counts_by_its_current_state():
    embed = cache()(torch.no_grad()(lambda number, model: model(torch.full((2,), number))))
    model = create_model(1)
    for each in (model, create_model(1), copy.deepcopy(model), pickle.loads(pickle.dumps(model))):  # noqa: S301
        embed(1.0, each)
    assert counts(embed) == (3, 1)
    model[0].bias.data += 5
    assert torch.equal(embed(1.0, model), model(torch.ones(2)))
    model[1] = nn.Tanh().eval()
    assert torch.equal(embed(1.0, model), model(torch.ones(2)))
    embed(1.0, model.train())
    assert "call model.eval()" in " ".join(embed.cache_info().bypasses)


def test_random_transform_as_an_argument_bypasses_the_cache():
    apply = cache()(lambda size, transform: transform(torch.ones(size)))
    for transform in (nn.Sequential(nn.Flatten(0)), nn.Sequential(nn.Flatten(0), nn.Dropout())):
        apply(8, transform), apply(8, transform)
    assert counts(apply) == (1, 1)
    assert "Dropout may be random" in " ".join(apply.cache_info().bypasses)


def test_model_argument_is_not_kept_alive():
    embed, model = cache()(lambda model: 1), create_model(1)
    embed(model)
    reference = weakref.ref(model)
    del model
    gc.collect()
    assert reference() is None

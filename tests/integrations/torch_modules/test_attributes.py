"""A copy of a cached module's `__dict__` runs the copy, while the deep copies of `cached(model)` stay cached."""

import copy
import pickle

import edgecache
import pytest
import torch
from edgecache.integrations.programs.tally import read_total
from edgecache.integrations.programs.torch_models import cache_found_encoders, cache_outermost_model
from edgecache.integrations.torch_modules.cached_method import find_cached_methods
from torch import nn
from torch.nn.utils import parametrize

from tests.integrations.fake_client import FakeClient
from tests.integrations.programs.helpers import Encoder, node  # noqa: F401
from tests.integrations.torch_modules.helpers import images, inference  # noqa: F401

PIXELS = images(1)


def reload(value):
    return pickle.loads(pickle.dumps(value))  # noqa: S301


def cache_as_0_8_0(model):
    """Return a model that lists its wrappers, and so has them among its pickled attributes."""
    edgecache.cached(model, client=FakeClient())
    model.__dict__ = dict(dict.items(vars(model)))
    return model


CACHES = {
    "found": lambda model, directory: cache_found_encoders(model, str(directory)) or model,
    "known": lambda model, directory: cache_outermost_model(model, str(directory), "torch") or model,
    "explicit": lambda model, _: edgecache.cached(model, client=FakeClient()),
    "deep copy": lambda model, _: copy.deepcopy(edgecache.cached(model, client=FakeClient())),
    "old pickle": lambda model, _: reload(cache_as_0_8_0(model)),
}
COPIES = [
    dict,
    dict.copy,
    copy.copy,
    copy.deepcopy,
    lambda source: source.copy(),
    lambda source: {**source},
    lambda source: source | {},
    lambda source: dict(source.items()),
    lambda source: dict(zip(source, source.values(), strict=True)),
    lambda source: {name: source[name] for name in reversed(source)},
]


class Negating(Encoder):
    def forward_features(self, pixels):
        return -super().forward_features(pixels)


def create(cls, attributes):
    module = object.__new__(cls)
    module.__dict__ = attributes
    return module


def is_cached(model):
    model(PIXELS)
    hits = edgecache.cache_info(model).hits
    model(PIXELS)
    return edgecache.cache_info(model).hits == hits + 1 and model.forward.module is model


@pytest.mark.parametrize("how", CACHES)
def test_copy_runs_its_own_class_and_layers_and_the_original_stays_cached(how, tmp_path):
    model = CACHES[how](Encoder().eval(), tmp_path)
    features = model(PIXELS)
    for duplicate in COPIES:
        twin = create(Negating, duplicate(vars(model)))
        twin._modules = twin._modules | {"after": nn.ReLU()}
        assert torch.equal(twin.forward_features(PIXELS), -features)
        for call in twin.forward, twin, copy.deepcopy(twin):
            assert torch.equal(call(PIXELS), (-features).relu())
    assert is_cached(model)


@pytest.mark.parametrize("how", ["found", "known"])
def test_run_adds_nothing_to_a_listing_or_a_pickle(how, tmp_path):
    model = Encoder().eval()
    before = list(vars(model)), len(vars(model)), pickle.dumps(model)
    CACHES[how](model, tmp_path)
    assert (list(vars(model)), len(vars(model)), pickle.dumps(model)) == before


class Restoring(Encoder):
    def __setstate__(self, state):
        self.__dict__ = state


class Saving(Encoder):
    def __getstate__(self):
        return dict(vars(self))


class Copying(Encoder):
    def __deepcopy__(self, memo):
        twin = memo[id(self)] = object.__new__(Copying)
        vars(twin).update(copy.deepcopy(vars(self), memo))
        return twin


class Updating(Encoder):
    def __setstate__(self, state):
        vars(self).update(state)


@pytest.mark.slow
@pytest.mark.parametrize("cls", [Encoder, Updating])
@pytest.mark.parametrize("how", ["explicit", "old pickle"])
@pytest.mark.parametrize("duplicate", [copy.deepcopy, reload, lambda model: reload(model.forward).module])
def test_deep_copies_and_pickles_stay_cached(cls, how, duplicate):
    model = CACHES[how](cls().eval(), None)
    assert is_cached(duplicate(duplicate(model)))


@pytest.mark.parametrize("cls", [Restoring, Saving, Updating, Copying])
@pytest.mark.parametrize("prepare", [lambda model: model, copy.deepcopy, reload])
def test_shallow_copy_of_a_class_that_copies_itself_runs_its_own_layers(cls, prepare):
    model = prepare(edgecache.cached(cls().eval(), client=FakeClient()))
    features = model(PIXELS)
    twin = copy.copy(model)
    twin._modules = twin._modules | {"after": nn.Tanh()}
    for call in twin, twin.forward:
        assert torch.equal(call(PIXELS), features.tanh())
    assert torch.equal(model(PIXELS), features)


@pytest.mark.parametrize("duplicate", [copy.deepcopy, reload])
def test_class_that_reduces_itself_can_be_copied_and_saved(duplicate):
    traced = torch.fx.symbolic_trace(nn.Sequential(nn.Conv2d(3, 4, 1), nn.ReLU())).eval()
    model = edgecache.cached(traced, client=FakeClient())
    assert torch.equal(duplicate(model)(PIXELS), model(PIXELS))


def test_deep_copy_of_a_model_that_was_parametrized_later_can_be_cached_again():
    model = edgecache.cached(nn.Conv2d(3, 4, 7), client=FakeClient())
    twin = copy.deepcopy(parametrize.register_parametrization(model, "bias", nn.Tanh()))
    assert not find_cached_methods(twin)
    assert [method.module for method in find_cached_methods(edgecache.cached(twin, client=FakeClient()))] == [twin]


@pytest.mark.parametrize("how", ["found", "known", "explicit"])
def test_modules_keep_sharing_a_dictionary(how, tmp_path):
    model = Encoder().eval()
    alias = create(Encoder, vars(model))
    CACHES[how](model, tmp_path)
    assert vars(alias) is vars(model)
    assert is_cached(model)


@pytest.mark.parametrize("how", ["found", "known"])
def test_dictionary_that_another_class_shares_gets_no_wrappers(how, tmp_path):
    model = Encoder().eval()
    alias = create(Negating, vars(model))
    CACHES[how](model, tmp_path)
    assert vars(alias) is vars(model)
    assert torch.equal(alias.forward(PIXELS), -model.forward(PIXELS))
    assert "shares its __dict__" in read_total(tmp_path).notes[0]


@pytest.mark.parametrize("how", ["found", "known"])
def test_module_that_shares_the_dictionary_later_runs_its_own_class_when_called(how, tmp_path):
    model = CACHES[how](Encoder().eval(), tmp_path)
    assert torch.equal(create(Negating, vars(model))(PIXELS), -model(PIXELS))

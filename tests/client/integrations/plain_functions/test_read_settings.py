"""The warning about other settings covers the values that a function reads, and no others."""

from argparse import Namespace
from functools import partial

import edgecache
import pytest
from edgecache.client.integrations.plain_functions import cached_function
from edgecache.client.integrations.plain_functions.bound_state import find_instance, hash_settings

from tests.client.integrations.fake_client import FakeClient, settled


class Model:
    OFFSET = 1

    def __init__(self, args):
        self.args, self.config, self.camera, self.calls = args, vars(args), args.rate, args.rate
        self.callback = self.embed

    def embed(self, x):
        self.calls += 1
        return x * self.args.size + self.OFFSET

    def __call__(self, x):
        return [self.embed(each) for each in range(x)]

    @property
    def size(self):
        return self.config["size"]

    def recurse(self, x):
        return self.recurse(x - 1) if x else self.size

    def call_back(self, x):
        return self.callback(x)

    def escape(self, x):
        return scale(self, x)


class Child(Model):
    def embed(self, x):
        return super().embed(x)


def scale(args, x):
    return x * args.size


def close_over(model):
    return lambda x: model.embed(x)


PRECISE = [
    lambda args: lambda x: x * args.size,
    lambda args: lambda x: sum(args.size for _ in range(x)),
    lambda args: partial(scale, args),
    lambda args: Model(args).embed,
    lambda args: Model(args).recurse,
    lambda args: close_over(Model(args)),
    Model,
]
INDIRECT = [
    lambda args: lambda x: scale(args, x),
    lambda args: lambda x: getattr(args, x),
    lambda args: lambda x: args.__dict__[x],
    lambda args: partial(lambda config, x: config.get("size"), vars(args)),
    lambda args: Model(args).call_back,
    lambda args: Model(args).escape,
    lambda args: Child(args).embed,
]


def digest(create, size=2, rate=1, **others):
    function = create(Namespace(size=size, rate=rate, **others))
    return hash_settings(function, find_instance(function))["reads"]


@pytest.mark.parametrize("create", PRECISE)
def test_unread_values_do_not_count(create):
    assert digest(create) == digest(create, rate=5, epochs=3)


@pytest.mark.parametrize("create", PRECISE + INDIRECT)
def test_read_values_count(create):
    assert digest(create) != digest(create, size=3)


@pytest.mark.parametrize(
    ("create", "size", "rate", "warnings"),
    [(PRECISE[0], 2, 1, 0), (PRECISE[0], 2, 5, 0), (INDIRECT[0], 2, 1, 0), (INDIRECT[0], 3, 1, 1)],
)
def test_results_of_release_0_2_0_cause_no_false_warning(monkeypatch, create, size, rate, warnings):
    cache = partial(edgecache.cached, name="model", version="1", client=FakeClient())
    with monkeypatch.context() as earlier:
        earlier.setattr(cached_function, "hash_settings", lambda *_: {"settings": "caa04d9cca47e136"})
        cache(create(Namespace(size=2, rate=1)))(3)
    settled()
    embed = cache(create(Namespace(size=size, rate=rate)))
    assert (embed(3), embed.cache_info().hits, embed.cache_info().hits_from_other_code) == (6, 1, warnings)

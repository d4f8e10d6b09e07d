"""`cache_clear`, `is_cached` and `recompute`, with a real node."""

import inspect
import itertools
import os
import pickle

import edgecache
import pytest

from tests.client.shared_node import url as url

from .helpers import cache as cache
from .helpers import photos as photos


def decorator(client, **options):
    return edgecache.cached(name=os.urandom(8).hex(), version="1", client=client, **options)


def define(client, **options):
    counter = itertools.count(10**9)
    return decorator(client, ignore="counter", **options)(lambda *_: next(counter) - 10**9 + 0.5)


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, lambda first, *rest: (os.path.basename(first), rest)])
@pytest.mark.parametrize("options", [(), ("prompt",)])
def test_calls_can_be_tested_recomputed_and_cleared(cache, photos, options, key):
    count = define(cache, key=key)
    other = edgecache.cached(lambda *_: 0.5, name=count.name, version="2", client=cache)
    first, second = ((photo, *options) for photo in photos)
    assert not count.is_cached(*first)
    assert [count(*first), count(*second), other(*first)] == [0.5, 1.5, 0.5]
    assert count.is_cached(*first)
    assert (count.cache_info().hits, count.cache_info().misses) == (0, 2)
    assert [count.recompute(*first), count(*first), count(*second)] == [2.5, 2.5, 1.5]
    count.cache_clear()
    assert count.cache_info().hits == 0
    assert [count.is_cached(*first), count.is_cached(*second), other.is_cached(*first)] == [False, False, True]
    assert count(*first) == 3.5
    cache.stats()  # This waits for the result to be stored.
    assert count(*first) == 3.5


def test_is_cached_stores_nothing(cache, photos):
    before = cache.stats()["puts"]
    assert not define(cache).is_cached(photos[0], "prompt")
    assert cache.stats()["puts"] == before


async def test_operations_of_an_async_function_are_awaited(cache):
    counter = itertools.count()

    @decorator(cache, ignore="counter")
    async def count(text):
        return next(counter)

    assert [await count.is_cached("a"), await count("a"), await count.is_cached("a")] == [False, 0, True]
    assert [await count.recompute("a"), await count("a")] == [1, 1]
    count.cache_clear()
    assert await count("a") == 2
    with pytest.raises(TypeError):
        await count.is_cached()


class Scaler:
    def __init__(self, factor):
        self.factor = factor


def test_operations_of_a_method_pass_its_instance(cache, monkeypatch):
    @decorator(cache)
    def scale(self, number):
        """Multiply."""
        return self.factor * number

    monkeypatch.setattr(Scaler, "scale", scale, raising=False)
    double = Scaler(2)
    assert double.scale.recompute(3) == 6
    assert (double.scale.is_cached(3), Scaler(3).scale.is_cached(3)) == (True, False)
    assert double.scale == double.scale
    assert (str(inspect.signature(double.scale)), double.scale.__doc__) == ("(number)", "Multiply.")
    assert pickle.loads(pickle.dumps(double.scale))(3) == 6  # noqa: S301


def test_clear_without_a_node_is_an_error():
    with edgecache.SyncClient("http://127.0.0.1:1") as client, pytest.raises(edgecache.NoNodeAnswers):
        define(client).cache_clear()

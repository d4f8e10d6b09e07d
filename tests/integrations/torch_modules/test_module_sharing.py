"""Tests what lets devices share the results of a torch module, and what they are told if they cannot."""

import copy
import functools
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import edgecache
import numpy as np
import pytest
import torch
import transformers
from edgecache.integrations.torch_modules import call as module_call
from edgecache.integrations.torch_modules.fingerprint import Fingerprinter
from edgecache.integrations.torch_modules.random_draws import RandomDraws
from edgecache.integrations.torch_modules.versions import describe_difference, format_version, hash_environment
from torch import nn

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.tiny_vlms import VISION_CONFIG
from tests.spies import watch

from .helpers import Net, images
from .helpers import inference as inference


def hits(model, client, **options):
    model = edgecache.cached(model, client=client, **options)
    model(images(1))
    settled()
    return edgecache.cache_info(model).hits


def test_name_and_version_replace_the_fingerprint():
    client, named = FakeClient(), {"name": "net", "version": 1}
    assert [hits(Net(), client, **named), hits(copy.deepcopy(edgecache.cached(Net())), client, **named)] == [0, 1]
    assert not hits(Net(), client, name="net", version=2)
    assert not hits(Net().train(), client, **named)
    assert not hits(nn.Sequential(Net()).eval(), client, **named)


def test_defaults_of_the_standard_library_do_not_split_fingerprints(monkeypatch):
    model = Net()
    model.helper = functools.wraps
    before = Fingerprinter(model, "forward").fingerprint().version
    monkeypatch.setattr(functools.wraps, "__defaults__", (("__type_params__",), ()))
    assert Fingerprinter(model, "forward").fingerprint().version == before


@pytest.mark.parametrize("return_dict", [True, False])
def test_models_with_different_poolers_share_and_apply_their_own(return_dict):
    client, first = FakeClient(), transformers.ViTModel(transformers.ViTConfig(**VISION_CONFIG)).eval()
    second = copy.deepcopy(first)
    nn.init.normal_(second.pooler.dense.weight)
    expected = second(images(1), return_dict=return_dict)
    edgecache.cached(first, client=client)(images(1), return_dict=return_dict)
    result = edgecache.cached(second, client=client)(images(1), return_dict=return_dict)
    assert edgecache.cache_info(second).hits == 1
    assert (type(result), result[0].equal(expected[0]), result[1].equal(expected[1])) == (type(expected), True, True)


def test_traced_modules_are_identified_by_their_code():
    client, conv = FakeClient(), nn.Conv2d(3, 4, 3)
    models = [torch.fx.symbolic_trace(nn.Sequential(conv, last())).eval() for last in (nn.ReLU, nn.ReLU, nn.GELU)]
    assert [hits(model, client) for model in models] == [0, 1, 0]


def test_other_weights_on_another_device_are_reported_once(caplog):
    client = FakeClient()
    hits(Net(), client), hits(Net(), client)
    assert not caplog.messages
    module_call._own_versions.clear()
    model = edgecache.cached(Net(), client=client)
    model(images(1)), model(images(2))
    [warning] = caplog.messages
    assert "torch:Net" in warning
    assert "difference in the weights." in warning


@pytest.mark.parametrize(
    ("structure", "weights", "libraries", "python", "expected"),
    [
        (b"a", b"a", {"torch": "2"}, "", None),
        (b"b", b"b", {"torch": "2"}, "", None),
        (b"b", b"a", {"torch": "2"}, "", "code or configuration"),
        (b"b", b"b", {"torch": "3"}, "", "version of torch and weights"),
        (b"b", b"a", {"torch": "2", "timm": "1"}, "3.12", "versions of other libraries"),
        (b"b", b"a", {"torch": "2"}, "3.12", "code or configuration"),
    ],
)
def test_the_part_that_differs_is_named(structure, weights, libraries, python, expected):
    own = format_version(32 * b"a", 32 * b"a", hash_environment({"torch": "2"}, ""))
    other = format_version(32 * structure, 32 * weights, hash_environment(libraries, python))
    assert describe_difference(own, other) == expected


def test_python_is_named_if_both_models_depend_on_its_version():
    own = format_version(32 * b"a", 32 * b"a", hash_environment({}, "3.11"))
    other = format_version(32 * b"b", 32 * b"a", hash_environment({}, "3.12"))
    assert describe_difference(own, other) == "version of Python"


def test_model_that_holds_the_cached_method_of_another_depends_on_its_weights():
    inner = edgecache.cached(nn.Conv2d(3, 3, 1).eval(), client=FakeClient())
    fingerprinter = Fingerprinter(Net(inner.forward), "forward")
    before = fingerprinter.fingerprint().version
    inner.weight.mul_(2)
    assert fingerprinter.fingerprint().version != before


def test_entries_under_the_old_fingerprint_still_hit():
    client, model = FakeClient(), Net()
    hits(model, client)
    legacy = Fingerprinter(model, "forward", is_legacy=True).fingerprint().version
    client.stored = {(digest, name, legacy): features for (digest, name, _), features in client.stored.items()}
    for key, features in list(client.stored.items()):
        client._store(key, features._values.data)
    assert hits(model, client)


@pytest.mark.parametrize("draw", [random.random, lambda: np.random.rand(), lambda: torch.rand(1)])
@pytest.mark.parametrize("is_own", [False, True])
def test_only_draws_on_the_calling_thread_prevent_caching(draw, is_own):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(threading.get_ident).result()
        draws = RandomDraws(torch.device("cpu"), frozenset({"Python", "NumPy", "torch"}))
        pool.submit(draw).result()
        with draws.trace():
            nn.functional.scaled_dot_product_attention(*3 * [nn.functional.dropout(torch.ones(1, 1, 2, 2), 0.5, False)])
            if is_own:
                draw()
    if is_own:
        with pytest.raises(Exception, match="random numbers"):
            draws.check()
    else:
        draws.check()


def test_module_is_cached_while_another_thread_draws(monkeypatch):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        watch(monkeypatch, RandomDraws, "check").side_effect = lambda _: pool.submit(random.random).result()
        model = edgecache.cached(Net(), client=FakeClient())
        for seed in (1, 2, 1, 2):
            model(images(seed))
    assert (edgecache.cache_info(model).hits, edgecache.cache_info(model).bypasses) == (2, {})

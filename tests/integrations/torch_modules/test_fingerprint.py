"""Any change that affects a model's output must change its key or bypass the cache."""

from __future__ import annotations

import functools
import os
import sys
import types
from contextlib import ExitStack
from unittest.mock import patch

import edgecache
import numpy as np
import pytest
import torch
from edgecache.client.call_keys.hashing import Unhashable
from edgecache.integrations import statistics
from edgecache.integrations.torch_modules import object_graph, weights
from edgecache.integrations.torch_modules.call_scope import enter_scope
from edgecache.integrations.torch_modules.fingerprint import Fingerprinter
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrize, prune

from tests.integrations.fake_client import FakeClient, settled
from tests.seeds import examples

GAIN = 1.0
OPTIONS = {"offset": 0.0}
PIXELS = torch.randn(1, 3, 6, 6, generator=torch.Generator().manual_seed(0))
SETTINGS = types.ModuleType("settings")
SETTINGS.scale = 1.0


def read_scale(module):
    return module.scale


def rescale(x, factor=1.0, *, shift=0.0):
    return x * factor * GAIN + OPTIONS["offset"] + shift


class Calibration:
    __slots__ = ("__dict__", "gamma")

    def __init__(self):
        self.gamma, self.steps, self.flags = 1.0, [[1.0]], set()


class Net(nn.Module):
    temperature = 1.0

    def __init__(self):
        super().__init__()
        torch.default_generator.manual_seed(0)
        self.layers = nn.Sequential(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.GELU())
        self.head = nn.Linear(4, 4)
        self.register_buffer("mean", torch.ones(1), persistent=False)
        self.table, self.extras, self.calibration = np.ones(4, np.float32), [torch.ones(4)], Calibration()
        bias = 0.0
        self.finish = lambda x: x + bias
        self.eval()

    def save(self, folder):  # Impure, but never called by `forward`.
        torch.save(self.state_dict(), os.path.join(folder, "net.pt"))

    def pool(self, x):
        return x.mean((2, 3)) / self.temperature * read_scale(SETTINGS)

    def forward(self, x):
        x = self.head(self.pool(self.layers(x - self.mean))) * torch.from_numpy(self.table) * self.extras[0]
        state = self.calibration
        return self.finish(rescale(x)) * state.gamma * sum(state.steps[0]) + len(state.flags)


def doubled(function):
    return functools.wraps(function)(lambda *args, **kwargs: 2 * function(*args, **kwargs))


def double_output(_module, _args, output):
    return 2 * output


THIS = sys.modules[__name__]
# A mutation of anything outside the model returns a context manager that undoes it.
MUTATIONS = {
    "in-place weight": lambda net: net.head.bias.add_(1),
    "weight through data": lambda net: net.head.weight.data[2, 3].add_(1),
    "weight through numpy": lambda net: np.put(net.head.weight.detach().numpy(), 7, 9),
    "transposed weight": lambda net: setattr(net.head.weight, "data", net.head.weight.data.T),
    "new parameter": lambda net: setattr(net.head, "bias", nn.Parameter(torch.ones(4))),
    "running statistics": lambda net: net.layers[1].running_var.data.mul_(2),
    "non-persistent buffer": lambda net: net.mean.data.add_(1),
    "numpy attribute": lambda net: net.table.fill(2),
    "tensor in a list": lambda net: net.extras[0].data.add_(1),
    "layer attribute": lambda net: setattr(net.layers[0], "stride", (2, 2)),
    "replaced layer": lambda net: setattr(net.layers, "2", nn.ReLU().eval()),
    "appended layer": lambda net: net.layers.append(nn.Tanh().eval()),
    "reassigned class": lambda net: setattr(net.layers[2], "__class__", nn.Sigmoid),
    "slot": lambda net: setattr(net.calibration, "gamma", 2.0),
    "nested list": lambda net: net.calibration.steps[0].append(1.0),
    "empty set": lambda net: net.calibration.flags.add("on"),
    "closure": lambda net: setattr(net.finish.__closure__[0], "cell_contents", 1.0),
    "wrapped forward": lambda net: setattr(net.head, "forward", doubled(net.head.forward)),
    "pruning": lambda net: prune.l1_unstructured(net.layers[0], "weight", 0.5),
    "parametrization": lambda net: parametrize.register_parametrization(net.layers[1], "weight", nn.Tanh()).eval(),
    "class attribute": lambda _: patch.object(Net, "temperature", 2.0),
    "helper method": lambda _: patch.object(Net, "pool", doubled(Net.pool)),
    "root method": lambda _: patch.object(Net, "forward", doubled(Net.forward)),
    "library method": lambda _: patch.object(nn.Conv2d, "_conv_forward", doubled(nn.Conv2d._conv_forward)),
    "library function": lambda _: patch.object(functional, "gelu", doubled(functional.gelu)),
    "global": lambda _: patch.object(THIS, "GAIN", 2.0),
    "settings module": lambda _: patch.object(SETTINGS, "scale", 2.0),
    "global dict": lambda _: patch.dict(OPTIONS, offset=1.0),
    "default": lambda _: patch.object(rescale, "__defaults__", (2.0,)),
    "keyword default": lambda _: patch.dict(rescale.__kwdefaults__, shift=1.0),
    "autocast": lambda _: torch.autocast("cpu"),
    "training": lambda net: net.layers[1].train(),
    "hook": lambda net: net.head.register_forward_hook(double_output),
    "global hook": lambda _: nn.modules.module.register_module_forward_hook(double_output),
}
BYPASSED = {"training", "hook", "global hook"}


@torch.no_grad()
def check_mutations(names):
    """Compare a cached model with its original method after each mutation, and then an untouched model."""
    client, outputs = FakeClient(), []
    with ExitStack() as stack:
        stack.enter_context(patch.object(statistics, "WINDOW", 1000))
        net = edgecache.cached(Net(), client=client)
        outputs.append(net.forward(PIXELS))
        for name in names:
            if hasattr(undo := MUTATIONS[name](net), "__enter__"):
                stack.enter_context(undo)
            with enter_scope():  # Otherwise this reference would count as a bypass.
                outputs.append(Net.forward(net, PIXELS))
            for _ in range(2):
                assert torch.equal(net.forward(PIXELS), outputs[-1])
    settled()
    untouched = edgecache.cached(Net(), client=client)
    assert torch.equal(untouched(PIXELS), outputs[0])
    assert edgecache.cache_info(untouched).hits == 1
    return outputs, edgecache.cache_info(net)


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTATIONS)
def test_mutation_changes_the_key_or_bypasses_the_cache(name):
    (before, after), info = check_mutations([name])
    assert not torch.equal(before, after)
    assert (info.hits, bool(info.bypasses)) == ((0, True) if name in BYPASSED else (1, False)), info


@pytest.mark.slow
@settings(max_examples=examples(40), deadline=None, derandomize=True)
@given(st.lists(st.sampled_from(list(MUTATIONS)), min_size=2, max_size=6, unique=True))
def test_no_sequence_of_mutations_gets_a_stale_result(names):
    check_mutations(names)


@pytest.mark.parametrize("checksum", [lambda t: weights.checksum_arrays([t, t[:-1]]), weights.checksum_on_device])
@settings(max_examples=examples(40), deadline=None, derandomize=True)
@given(size=st.sampled_from([1, 4097, 600_001]), data=st.data())
def test_checksum_notices_any_flipped_bits(checksum, size, data):
    tensor = torch.ones(size, dtype=torch.uint8)
    before = checksum(tensor)
    assert checksum(tensor.clone()) == before
    for bit in data.draw(st.sets(st.integers(0, 8 * size - 1), min_size=1, max_size=2)):
        tensor[bit // 8] ^= 1 << bit % 8
    assert checksum(tensor) != before


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (torch.Generator(), "Generator"),
        (iter([1]), "list_iterator"),
        (np.random.default_rng(0), "Generator"),
        (lambda: os.environ["GAIN"], "uses os"),
        (lambda net, name: getattr(net, name)(), "Net.save uses os"),
        (torch.ones(1, device="meta"), "not in memory"),
        ([[] for _ in range(2000)], "more than 2,000 objects"),
    ],
)
@torch.no_grad()
def test_opaque_state_is_refused_until_it_is_removed(monkeypatch, value, reason):
    monkeypatch.setattr(object_graph, "OBJECTS_MAX", 2000)
    net = Net()
    fingerprinter = Fingerprinter(net, "forward")
    version = fingerprinter.fingerprint().version
    net.extra = value
    with pytest.raises(Unhashable, match=reason):
        fingerprinter.fingerprint()
    del net.extra
    assert fingerprinter.fingerprint().version == version


@torch.no_grad()
def test_torch_release_is_part_of_the_key_but_its_build_is_not(monkeypatch):
    versions = []
    for release in ("9.0.0", "9.0.0+cpu", "9.1.0"):
        monkeypatch.setattr(torch, "__version__", type(torch.__version__)(release))
        versions.append(Fingerprinter(Net(), "forward").fingerprint().version)
    assert versions[0] == versions[1] != versions[2]

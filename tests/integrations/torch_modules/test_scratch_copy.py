"""The images of the independence test leave no trace in a model, wherever it keeps what it has seen."""

import functools
from dataclasses import dataclass

import edgecache
import numpy as np
import pytest
import torch
from edgecache.integrations.torch_modules import scratch_copy
from torch import nn

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.torch_modules.helpers import Net, images, inference  # noqa: F401


@dataclass(slots=True)
class Range:
    peak: float = 0.0


class Observer(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("buffer", torch.zeros(1))
        self.parameter = nn.Parameter(torch.zeros(1))
        self.array = np.zeros(1)
        self.table = {"peaks": [0.0]}
        self.range = Range()
        self.peak = 0.0

    def forward(self, pixels):
        self.peak = self.range.peak = max(self.peak, float(pixels.max()))
        for place in self.buffer, self.parameter.data, self.array, self.table["peaks"]:
            place[0] = self.peak
        return pixels


ATTACHMENTS = {
    "layer": lambda observer: observer,
    "method": lambda observer: observer.forward,
    "closure": lambda observer: lambda pixels: observer(pixels),
    "default": lambda observer: lambda pixels, observer=observer: observer(pixels),
    "partial": lambda observer: functools.partial(Observer.forward, observer),
}


def count_hits(model):
    for seeds in (1, 2), (2, 3):
        model(images(*seeds))
        settled()
    return edgecache.cache_info(model).hits


@pytest.mark.parametrize("identity", [{}, {"name": "net", "version": "1"}])
@pytest.mark.parametrize("attachment", ATTACHMENTS)
def test_observer_that_was_warmed_up_keeps_its_range(attachment, identity):
    observer = Observer()
    model = Net(ATTACHMENTS[attachment](observer))
    model(images(1))
    assert count_hits(edgecache.cached(model, client=FakeClient(), **identity)) == 1
    places = observer.buffer, observer.parameter, observer.array, observer.table["peaks"]
    assert {observer.peak, observer.range.peak, *(float(place[0]) for place in places)} == {2}


def test_weights_and_large_arrays_are_shared(monkeypatch):
    monkeypatch.setattr(scratch_copy, "COPIED_ARRAY_BYTES_MAX", 4096)
    model = edgecache.cached(Net(), client=FakeClient())
    model.small = torch.zeros(1024)
    model.large = torch.zeros(1025)
    twin = scratch_copy.copy_method(model.forward).__self__
    assert twin.conv.weight is model.conv.weight
    assert twin.large is model.large
    assert twin.small is not model.small


def test_model_that_cannot_be_copied_is_cached_by_whole_batches(monkeypatch):
    monkeypatch.setattr(scratch_copy, "OBJECTS_MAX", 3)
    model = edgecache.cached(Net(), client=FakeClient())
    assert [count_hits(model), count_hits(model)] == [0, 2]

"""The independence test reuses the entry of a sample, and finds the same models to be dependent."""

import copy

import edgecache
import pytest
import torch
from torch import nn

from tests.client.integrations.fake_client import FakeClient
from tests.client.integrations.tiny_vlms import SyntheticImage, model_inputs, tiny
from tests.client.integrations.torch_modules.helpers import Net, images
from tests.client.integrations.torch_modules.layer_calls import layer_calls


@torch.no_grad()
def count_encodes(plain, turns, **options):
    """Return the tiles encoded in each turn, whose logits must be those of the plain model."""
    torch.set_num_threads(1)
    model, counts = edgecache.cached(copy.deepcopy(plain), client=FakeClient(), **options), []
    for seeds in turns:
        inputs = model_inputs(plain, [SyntheticImage(seed, crops=1) for seed in seeds])
        with layer_calls(model.model.vision_model) as calls:
            logits = model(**inputs).logits
        torch.testing.assert_close(logits, plain(**inputs).logits, rtol=0, atol=0.1 if options else 1e-4)
        counts.append(sum(calls))
    assert not edgecache.cache_info(model).bypasses
    return counts


@pytest.mark.parametrize("batch", [[1, 2, 3], [2, 3, 1]])
def test_cached_sample_is_not_encoded_alone_again(batch):
    assert count_encodes(tiny("idefics3", dtype=torch.float32), [[1], batch, [3, 4, 2]]) == [1, 3, 1]


def test_quantized_entry_does_not_make_samples_dependent():
    assert count_encodes(tiny("idefics3", dtype=torch.float32), [[1], [1, 2], [2, 3]], exact=False) == [1, 3, 1]


class RunningSum(nn.Module):
    def forward(self, tokens):
        return tokens.cumsum(0)


def test_cached_first_sample_does_not_hide_dependence_on_earlier_samples():
    plain = tiny("idefics3", dtype=torch.float32)
    plain.model.connector = nn.Sequential(plain.model.connector, RunningSum()).eval()
    assert count_encodes(plain, [[1], [1, 2], [2, 1], [1, 2]])[2:] == [2, 0]


PEAKS = {}


def observe_globally(pixels):
    PEAKS["input"] = max(PEAKS.get("input", 0), float(pixels.max()))
    return pixels


@torch.no_grad()
def test_module_that_has_changed_itself_gets_no_test_runs():
    PEAKS.clear()
    model = edgecache.cached(Net(observe_globally), client=FakeClient())
    with layer_calls(model.conv) as calls:
        for seeds in (1, 2), (3, 4), (3, 4):
            model(images(*seeds))
    assert (PEAKS["input"], calls) == (2, [2, 2])

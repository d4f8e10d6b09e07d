"""The independence test reuses the entry of a sample, and finds the same models to be dependent."""

import copy

import edgecache
import pytest
import torch
from torch import nn

from tests.integrations.fake_client import FakeClient
from tests.integrations.tiny_vlms import SyntheticImage, model_inputs, tiny
from tests.integrations.torch_modules.helpers import Net, images
from tests.integrations.torch_modules.layer_calls import layer_calls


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


@torch.no_grad()
def count_images(plain, client, batch):
    """Return how many images a new cached copy of `plain` encodes for `batch`, whose result must be right."""
    model = edgecache.cached(copy.deepcopy(plain), client=client)
    with layer_calls(model.conv) as calls:
        result = model(batch)
    torch.testing.assert_close(result, plain(batch), equal_nan=True)
    return sum(calls)


@pytest.mark.parametrize("first", [images(1, 1, 1), 0 * images(1, 1)], ids=["copies", "zeros"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.uint8], ids=str)
def test_copies_hit_in_a_batch_of_any_size_and_new_ones_are_encoded_once(first, dtype):
    plain, client = Net(lambda pixels: pixels.float()), FakeClient()
    generator = torch.get_rng_state()
    batches = first, first[[0] * 5], first[:1], images(2, 2, 2, 2)
    assert [count_images(plain, client, batch.to(dtype)) for batch in batches][1:] == [0, 0, 1]
    assert torch.equal(torch.get_rng_state(), generator)


@pytest.mark.slow
@pytest.mark.parametrize(("family", "crops"), [("idefics3", 1), ("llava", 1), ("llava_onevision", 3), ("qwen2_vl", 1)])
@torch.no_grad()
def test_copies_hit_in_a_vision_language_model(family, crops):
    plain = tiny(family, dtype=torch.float32)
    model = edgecache.cached(copy.deepcopy(plain), client=FakeClient())
    for count in 2, 3:
        inputs = model_inputs(plain, [SyntheticImage(1, crops=crops)] * count)
        torch.testing.assert_close(model(**inputs).logits, plain(**inputs).logits, rtol=0, atol=1e-4)
    assert edgecache.cache_info(model).hits == 3


CAUSAL_MODELS = {
    "sum": lambda frames: frames.cumsum(0),
    "maximum": lambda frames: frames.cummax(0).values,
    "average with the previous": lambda frames: (frames + torch.cat([frames[:1], frames[:-1]])) / 2,
    "difference from the first": lambda frames: frames - frames[:1],
}
UNINFORMATIVE_BATCHES = {
    "zeros": 0 * images(1, 1),
    "copies": images(1, 1, 1),
    "last is first": images(1, 2, 1),
    "last is previous": images(1, 2, 2),
    "first is blank": torch.cat([0 * images(1), images(2)]),
}


@pytest.mark.slow
@pytest.mark.parametrize("mix", CAUSAL_MODELS)
@pytest.mark.parametrize("first", UNINFORMATIVE_BATCHES)
def test_copies_and_zeros_do_not_hide_dependence_on_earlier_frames(mix, first):
    plain, client = Net(CAUSAL_MODELS[mix]), FakeClient()
    batches = UNINFORMATIVE_BATCHES[first], images(3, 4), images(4, 3)
    assert [count_images(plain, client, batch) for batch in batches][1:] == [2, 2]


def test_warm_up_that_gives_nan_records_no_verdict():
    plain, client = Net(lambda pixels: pixels / pixels.amax((1, 2, 3), keepdim=True)), FakeClient()
    batches = 0 * images(1, 1), images(1, 2), images(2, 3)
    assert [count_images(plain, client, batch) for batch in batches][-1] == 1

"""Under `edgecache run`, a program reads the same fields of a VLM's image outputs as without it."""

import copy
import pickle

import edgecache
import pytest
import torch
import transformers
from edgecache.integrations.model_cache import ModelCache
from edgecache.integrations.torch_modules.methods import cache_module

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.tiny_vlms import SyntheticImage, list_kinds, model_inputs, tiny
from tests.integrations.torch_modules.helpers import inference  # noqa: F401
from tests.integrations.torch_modules.layer_calls import layer_calls

needs_image_outputs = pytest.mark.skipif(
    transformers.__version__.startswith("5.20."), reason="a model's output has no image_outputs in transformers 5.20"
)


def cache_automatically(plain, client):
    model = copy.deepcopy(plain)
    cache = ModelCache(client, exact=True)
    cache.is_automatic = True
    cache_module(model, cache)
    return model


def watch_tower(model):
    return layer_calls(next(part for name, part in model.model.named_children() if name.startswith("vis")))


# test_cached.py runs the other kinds. The outputs of Qwen3-VL have an additional field.
@pytest.mark.slow
@needs_image_outputs
@pytest.mark.parametrize(
    "kind", list_kinds("internvl", "llava", "paligemma", "qwen2_5_vl", "qwen2_vl", "qwen3_vl", "smolvlm")
)
def test_miss_hit_and_partial_hit_have_every_field(kind):
    plain = tiny(kind, dtype=torch.float32)
    model = cache_automatically(plain, FakeClient())
    for count, (seeds, is_hit) in enumerate([((1, 2), False), ((1, 2), True), ((2, 3), False), ((3, 1), True)]):
        inputs = model_inputs(plain, list(map(SyntheticImage, seeds)))
        expected = plain(**inputs).image_outputs
        with watch_tower(model) as calls:
            actual = model(**inputs, num_items_in_batch=count).image_outputs  # Trainer passes this count.
        assert (type(actual), list(actual), not calls) == (type(expected), list(expected), is_hit)
        torch.testing.assert_close(actual, expected, rtol=0, atol=1e-4)


@needs_image_outputs
def test_generate_shares_the_small_entries_of_cached():
    plain = tiny("llava", dtype=torch.float32)
    client = FakeClient()
    inputs = model_inputs(plain, [SyntheticImage(1)])
    assert list(edgecache.cached(copy.deepcopy(plain), client=client)(**inputs).image_outputs) == ["pooler_output"]
    settled()
    model = cache_automatically(plain, client)
    with watch_tower(model) as calls:
        answer = model.generate(**inputs, max_new_tokens=2, num_beams=2)
    assert torch.equal(answer, plain.generate(**inputs, max_new_tokens=2, num_beams=2))
    assert (calls, len(client.stored)) == ([], 1)


@needs_image_outputs
def test_programs_own_call_within_generate_has_every_field():
    def guide(_tokens, scores):
        fields.append(list(model(**inputs).image_outputs))
        return scores

    plain = tiny("llava", dtype=torch.float32)
    model = cache_automatically(plain, FakeClient())
    inputs = model_inputs(plain, [SyntheticImage(1)])
    fields = []
    model.generate(**inputs, max_new_tokens=1, logits_processor=[guide])
    assert fields == [list(plain(**inputs).image_outputs)]


def test_output_that_was_pickled_with_lazy_fields_loads():
    pickled = b"cedgecache.client.integrations.torch_modules.omitted_fields\ndefer_fields\n((Vtokens\nI1\nd(tNtR."
    assert pickle.loads(pickled) == {"tokens": 1}  # noqa: S301

"""A replaced attention function never stores its results under the keys of the original."""

import copy
import functools

import edgecache
import pytest
import torch
import transformers as t
from edgecache.integrations.guards import Guards
from edgecache.integrations.torch_modules.attention import check_attention
from torch import nn
from transformers.integrations import sdpa_attention
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.tiny_vlms import VISION_CONFIG, SyntheticImage, model_inputs, tiny
from tests.integrations.torch_modules.helpers import Net, images, inference  # noqa: F401

SDPA = nn.functional.scaled_dot_product_attention


def uniform(query, key, value, *_, **__):
    return value.mean(-2, True).expand_as(query)


def halved(*args, **kwargs):
    return sdpa_attention.sdpa_attention_forward(*args, **kwargs)[0] / 2, None


def disguised():
    return functools.wraps(SDPA)(lambda *args, **kwargs: uniform(*args))


def replace_sdpa(create):
    return lambda patch: patch.setattr(nn.functional, "scaled_dot_product_attention", create())


REPLACEMENTS = {
    "function": replace_sdpa(lambda: uniform),
    "wraps": replace_sdpa(disguised),
    "partial": replace_sdpa(lambda: functools.partial(SDPA, enable_gqa=False)),
    "decorator of torch": replace_sdpa(lambda: torch.no_grad()(SDPA)),
    "helper": lambda patch: patch.setattr(sdpa_attention, "repeat_kv", lambda states, _: states),
    "registry": lambda patch: patch.setitem(ALL_ATTENTION_FUNCTIONS._global_mapping, "sdpa", halved),
    "local registry": lambda patch: patch.setitem(ALL_ATTENTION_FUNCTIONS._local_mapping, "sdpa", halved),
}


def vit(implementation="sdpa"):
    return t.ViTForImageClassification(t.ViTConfig(**VISION_CONFIG, attn_implementation=implementation)).eval()


def count(model):
    settled()
    info = edgecache.cache_info(model)
    return info.hits, info.misses, sum(info.bypasses.values())


# A late replacement must first be noticed, and is then inspected in the same way as an early one.
@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "is_early"),
    [(how, False) for how in REPLACEMENTS]
    + [pytest.param(how, True, marks=() if how == "function" else pytest.mark.soak) for how in REPLACEMENTS],
)
def test_replacement_bypasses_the_cache_until_it_is_undone(how, is_early):
    plain = vit()
    model = edgecache.cached(copy.deepcopy(plain), client=FakeClient())
    if not is_early:
        model(images(1))
    with pytest.MonkeyPatch.context() as patch:
        REPLACEMENTS[how](patch)
        assert torch.equal(model(images(1)).logits, plain(images(1)).logits)
    [reason] = edgecache.cache_info(model).bypasses
    assert reason.endswith("has been replaced")
    assert torch.equal(model(images(1)).logits, plain(images(1)).logits)
    assert count(model)[:2] == (0 if is_early else 1, 1)


@pytest.mark.parametrize(
    ("build", "options"),
    [(lambda: vit("eager"), {}), (Net, {}), (vit, {"name": "mine", "version": 1})],
    ids=["eager", "no attention", "declared"],
)
def test_model_that_does_not_use_the_replacement_or_has_a_version_still_hits(build, options, monkeypatch):
    model = edgecache.cached(build(), client=FakeClient(), **options)
    model(images(1))
    REPLACEMENTS["function"](monkeypatch)
    model(images(1))
    assert count(model) == (1, 1, 0)


def test_replaced_loss_and_the_language_models_attention_do_not_matter(monkeypatch):
    model = tiny("gemma3")
    model.set_attn_implementation({"vision_config": "eager", "text_config": "sdpa"})
    inputs = model_inputs(model, [SyntheticImage(1)])
    edgecache.cached(model, client=FakeClient())(**inputs)
    monkeypatch.setattr(nn.functional, "scaled_dot_product_attention", functools.partial(SDPA))
    monkeypatch.setattr(nn.functional, "cross_entropy", uniform)
    model(**inputs)
    assert count(model) == (1, 1, 0)


def test_attention_layer_of_torch_is_covered(monkeypatch):
    class Pool(Net):
        def forward(self, pixel_values):
            tokens = self.conv(pixel_values).flatten(2).permute(2, 0, 1)
            return self.after(tokens, tokens, tokens, need_weights=False)[0]

    model = edgecache.cached(Pool(after=nn.MultiheadAttention(4, 1)), client=FakeClient())
    before = model(images(1))
    REPLACEMENTS["function"](monkeypatch)
    assert not torch.equal(model(images(1)), before)
    assert count(model) == (0, 1, 1)


@pytest.mark.parametrize("name", list(ALL_ATTENTION_FUNCTIONS))
def test_no_function_that_transformers_ships_looks_replaced(name):
    model = vit()
    model.config._attn_implementation_internal = name
    guards = Guards()
    check_attention([ALL_ATTENTION_FUNCTIONS], list(model.modules()), guards)
    assert guards.hold()

"""Tests that `cached` models give bit-identical output while running the vision tower less often."""

from __future__ import annotations

import copy
import io
import logging
import time

import edgecache
import pytest
import torch
from edgecache.client.integrations import model_cache
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from tests.client.integrations.shelf import Shelf, settled
from tests.client.integrations.tiny_vlms import MODELS, Picture, asked, prepared, tiny

CAT, DOG, CAR = Picture(1), Picture(2, crops=5), Picture(3)


@pytest.fixture(autouse=True)
def one_thread():
    torch.set_num_threads(1)


class Watched:
    """A model's answers, and how often its tower ran for them."""

    def __init__(self, model) -> None:
        self.model = model
        self.runs = 0
        self.tower = next(part for name, part in model.base_model.named_children() if name.startswith("vis"))
        # Of all modules: a hook of the tower's own could change its features, so they would not be kept.
        register_module_forward_pre_hook(self._ran)

    def _ran(self, module, _) -> None:
        self.runs += module is self.tower

    def answer(self, given, **options):
        """The logits of each word, so that it shows if a bit of the features is another."""
        said = self.model.generate(
            **given, max_new_tokens=3, do_sample=False, output_logits=True, return_dict_in_generate=True, **options
        )
        settled()
        return torch.stack(said.logits)

    def answers(self, questions) -> tuple[list[torch.Tensor], int]:
        self.runs = 0
        return [self.answer(question) for question in questions], self.runs


def same(some, others) -> bool:
    return all(torch.equal(one, other) for one, other in zip(some, others, strict=True))


@pytest.mark.parametrize("kind", MODELS)
def test_image_is_encoded_once_across_devices(kind) -> None:
    plain, shelf = tiny(kind), Shelf()
    # A chat's second turn has the first one's picture again; then two texts at once, with one picture and with two.
    questions = [asked(plain, *texts) for texts in ([[CAT]], [[CAT, DOG]], [[CAT, DOG]], [[DOG], [CAR, CAT]])]
    if kind == "llava_onevision":  # alone, a picture is seen in more detail
        questions[1:] = [asked(plain, [CAT, CAT]), asked(plain, [CAT, CAT]), asked(plain, [CAT])]
    expected, runs = Watched(plain).answers(questions)
    assert runs == 4
    answers, runs = Watched(edgecache.cached(tiny(kind), client=shelf)).answers(questions)
    assert same(answers, expected)
    assert runs == (2 if kind == "llava_onevision" else 3)
    answers, runs = Watched(edgecache.cached(tiny(kind), client=shelf)).answers(questions)
    assert same(answers, expected)
    assert runs == 0


@pytest.mark.parametrize("kind", ["llava", "qwen3_vl", "smolvlm"])
def test_beam_search_output_is_unchanged(kind) -> None:
    plain, shelf = tiny(kind), Shelf()
    question = asked(plain, [CAT], [DOG, CAR])
    expected = Watched(plain).answer(question, num_beams=2)
    for _ in range(2):
        assert torch.equal(Watched(edgecache.cached(tiny(kind), client=shelf)).answer(question, num_beams=2), expected)


def test_forward_uses_the_cache() -> None:
    model = Watched(edgecache.cached(tiny("qwen2_vl"), client=Shelf()))
    question = asked(model.model, [CAT])
    with torch.no_grad():
        first = model.model(**question).logits
        settled()
        assert torch.equal(model.model(**question).logits, first)
    assert model.runs == 2  # one of them to count tokens


def test_different_weights_do_not_share_features() -> None:
    shelf = Shelf()
    for seed in (7, 8):
        plain = tiny("llava", seed)
        question = asked(plain, [CAT])
        model = Watched(edgecache.cached(tiny("llava", seed), client=shelf))
        assert torch.equal(model.answer(question), Watched(plain).answer(question))
        assert model.runs == 1


def by_optimizer(weight) -> None:
    weight.add_(0.5)


def by_data(weight) -> None:  # as adapters are merged
    weight.data += 0.5


@pytest.mark.parametrize("change", [by_optimizer, by_data])
def test_weight_change_creates_a_new_version(change) -> None:
    model, shelf = Watched(edgecache.cached(tiny("qwen2_5_vl"), client=Shelf())), Shelf()
    question = asked(model.model, [CAT])
    before = model.answer(question)
    with torch.no_grad():
        change(model.model.model.visual.merger.mlp[0].weight)
    after = model.answer(question)
    assert not torch.equal(after, before)
    assert not shelf.held
    plain = copy.deepcopy(model.model)
    plain.model.get_image_features = plain.model.get_image_features.make
    assert torch.equal(after, Watched(plain).answer(question))


def test_cache_key_depends_on_weight_dtype_but_not_pixel_dtype() -> None:
    shelf = Shelf()
    model = Watched(edgecache.cached(tiny("gemma3"), client=shelf))
    question = asked(model.model, [CAT])
    model.answer(question)
    model.runs = 0
    model.answer({**question, "pixel_values": question["pixel_values"].bfloat16()})
    assert model.runs == 0
    wide = Watched(edgecache.cached(tiny("gemma3", dtype=torch.float32), client=shelf))
    wide.answer(question)
    assert wide.runs == 1


def test_entry_with_an_unknown_layout_is_ignored() -> None:
    shelf = Shelf()
    model = Watched(edgecache.cached(tiny("llava"), client=shelf))
    question = asked(model.model, [CAT])
    expected = model.answer(question)
    for features in shelf.held.values():
        features._note = {"form": "of some kind"}
    assert torch.equal(model.answer(question), expected)


# -- nodes that fail -------------------------------------------------------------------------------------------


def test_a_node_may_die_in_the_middle_of_a_batch() -> None:
    plain, shelf = tiny("llava"), Shelf()
    question = asked(plain, [CAT, DOG, CAR])
    expected = Watched(plain).answer(question)
    model = Watched(edgecache.cached(tiny("llava"), client=shelf))
    model.answer(question)
    shelf.dies_after = 2
    model.runs = 0
    assert torch.equal(model.answer(question), expected)
    assert torch.equal(model.answer(question), expected)
    assert model.runs == 2
    shelf.dies_after = 1 << 30  # it is back, which the next call finds out behind its back
    model.answer(question)
    model.runs = 0
    assert torch.equal(model.answer(question), expected)
    assert model.runs == 0


def test_without_a_node_the_model_works_as_before(caplog) -> None:
    shelf = Shelf()
    shelf.dies_after = 0
    model = Watched(edgecache.cached(tiny("internvl"), client=shelf))
    question = asked(model.model, [CAT])
    model.runs = 0
    assert torch.equal(model.answer(question), model.answer(question))
    assert (model.runs, shelf.held) == (2, {})
    [record] = caplog.records
    assert "until a node responds: it is dead" in record.message


def test_slow_node_times_out_relative_to_encoding_time(monkeypatch) -> None:
    monkeypatch.setattr(model_cache, "FETCH_TIMEOUT_MIN_S", 0.01)
    shelf = Shelf()
    model = Watched(edgecache.cached(tiny("llava"), client=shelf))
    model.answer(asked(model.model, [CAT]))
    question = asked(model.model, [DOG])
    shelf.answer_s, model.runs = 5.0, 0
    began = time.monotonic()
    with torch.no_grad():
        model.model(**question)
    assert time.monotonic() - began < 4
    assert model.runs == 1
    shelf.answer_s = 0.0


# -- what goes the plain way -----------------------------------------------------------------------------------


def test_a_tower_in_training_gets_its_gradients() -> None:
    shelf = Shelf()
    model = edgecache.cached(tiny("llava", dtype=torch.float32), client=shelf)
    question = asked(model, [CAT])
    model(**question).logits.sum().backward()
    assert model.model.multi_modal_projector.linear_1.weight.grad.abs().sum() > 0
    model.train()
    with torch.no_grad():
        model(**question)
    settled()
    assert not shelf.held


def test_videos_bypass_the_cache() -> None:
    shelf = Shelf()
    model = edgecache.cached(tiny("qwen3_vl"), client=shelf)
    frames = {"pixel_values_videos": CAT.pixels(16, 3 * 2 * 14**2), "video_grid_thw": torch.tensor([[2, 2, 4]])}
    with torch.no_grad():
        assert model.model.get_video_features(**frames).last_hidden_state is not None
    settled()
    assert not shelf.held


class Adapter(nn.Module):
    """As adapters do, it computes with more than the layer that it holds."""

    def __init__(self, layer) -> None:
        super().__init__()
        self.layer = layer
        self.scale = 2.0

    def forward(self, x):
        return self.scale * self.layer(x)


def by_layer(projector) -> None:
    projector.linear_1 = Adapter(projector.linear_1).eval()


def by_hook(projector) -> None:
    projector.linear_1.register_forward_hook(lambda _, args, output: 2 * output)


def by_method(projector) -> None:
    projector.linear_1.forward = lambda x: 2 * type(projector.linear_1).forward(projector.linear_1, x)


@pytest.mark.parametrize("change", [by_layer, by_hook, by_method])
def test_third_party_code_in_the_tower_bypasses_the_cache(caplog, change) -> None:
    shelf = Shelf()
    model = Watched(edgecache.cached(tiny("llava"), client=shelf))
    question = asked(model.model, [CAT])
    before = model.answer(question)
    change(model.model.model.multi_modal_projector)
    assert not torch.equal(model.answer(question), before)
    assert len(shelf.held) == 1
    assert f"it runs code from {__name__}" in caplog.text


def test_direct_call_returns_all_tower_outputs() -> None:
    model = edgecache.cached(tiny("paligemma"), client=Shelf())
    for _ in range(2):
        with torch.no_grad():
            assert model.get_image_features(**prepared("paligemma", [CAT])).last_hidden_state is not None
        settled()


def test_compiled_graph_bypasses_the_cache(monkeypatch) -> None:
    model = Watched(edgecache.cached(tiny("llava"), client=Shelf()))
    question = asked(model.model, [CAT])
    model.answer(question)
    monkeypatch.setattr(torch.compiler, "is_compiling", lambda: True)
    model.runs = 0
    model.answer(question)
    assert model.runs == 1


def test_copied_model_is_cached_independently() -> None:
    shelf = Shelf()
    model = edgecache.cached(edgecache.cached(tiny("llava"), client=Shelf()), client=shelf)
    question = asked(model, [CAT])
    twin = copy.deepcopy(model)
    expected = Watched(model).answer(question)
    with torch.no_grad():
        twin.model.multi_modal_projector.linear_1.weight.zero_()
    assert not torch.equal(Watched(twin).answer(question), expected)
    assert len(shelf.held) == 2


def test_model_can_be_pickled() -> None:
    shelf = Shelf()
    model = edgecache.cached(tiny("llava"), client=shelf)
    data = io.BytesIO()
    torch.save(model, data)
    data.seek(0)
    sent = Watched(torch.load(data, weights_only=False))
    question = asked(model, [CAT])
    assert torch.equal(sent.answer(question), Watched(model).answer(question))
    assert (shelf.gets, sent.model.model.get_image_features._sharing._client.gets) == (1, 1)


def test_unsupported_models_are_unchanged(caplog) -> None:
    words = tiny("llava").model.language_model
    with caplog.at_level(logging.WARNING):
        assert edgecache.cached(words) is words
    assert "LlamaModel runs its vision tower for every image" in caplog.text
    with pytest.raises(edgecache.InvalidValue, match="model of type str"):
        edgecache.cached("llava")

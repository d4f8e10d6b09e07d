"""Tests that `cached` models give bit-identical output while running the vision tower less often."""

from __future__ import annotations

import copy
import io
import logging
import pickle
import time

import edgecache
import pytest
import torch
import transformers
from edgecache.client.integrations import model_cache, statistics
from torch import nn

from tests.client.integrations.layer_calls import layer_calls
from tests.client.integrations.shelf import Shelf, settled
from tests.client.integrations.tiny_vlms import MODELS, WORDS, Picture, asked, prepared, tiny

CAT, DOG, CAR = Picture(1), Picture(2, crops=5), Picture(3)


@pytest.fixture(autouse=True)
def deterministic(monkeypatch):
    monkeypatch.setattr(statistics, "WINDOW", 1000)  # Tiny models may be faster than a lookup.
    torch.set_num_threads(1)


class Watched:
    """A model's answers, and how often its tower ran for them."""

    def __init__(self, model) -> None:
        self.model = model
        self.runs = 0
        self.tower = next(part for name, part in model.base_model.named_children() if name.startswith("vis"))

    def answer(self, given, **options):
        """Return the logits of each generated token, which reveal any change in the features."""
        with layer_calls(self.tower) as calls:
            said = self.model.generate(
                **given, max_new_tokens=2, do_sample=False, output_logits=True, return_dict_in_generate=True, **options
            )
        self.runs += len(calls)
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
    expected, runs = Watched(plain).answers(questions)
    assert runs == 4
    answers, runs = Watched(edgecache.cached(tiny(kind), client=shelf)).answers(questions)
    assert same(answers, expected)
    second = Watched(edgecache.cached(tiny(kind), client=shelf))
    answers, runs = second.answers(questions)
    assert same(answers, expected)
    assert runs == 0

    # Independence has been established, so a new chat encodes each image or tile exactly once.
    bird, fish = Picture(4), Picture(5, crops=5)
    chat = [asked(plain, *texts) for texts in ([[bird]], [[bird, fish]], [[fish], [CAR, bird]])]
    answers, runs = second.answers(chat)
    assert same(answers, Watched(plain).answers(chat)[0])
    # LLaVA-OneVision encodes an image in more detail when it is alone in its prompt.
    misses = {"idefics3": 8, "internvl": 8, "smolvlm": 8, "llava_onevision": 4}.get(kind, 2)
    assert edgecache.cache_info(second.model).misses == misses
    assert runs == (3 if kind == "llava_onevision" else 2)


@pytest.mark.parametrize("kind", ["llava", "qwen3_vl", "smolvlm"])
def test_beam_search_output_is_unchanged(kind) -> None:
    plain, shelf = tiny(kind), Shelf()
    question = asked(plain, [CAT], [DOG, CAR])
    expected = Watched(plain).answer(question, num_beams=2)
    for _ in range(2):
        assert torch.equal(Watched(edgecache.cached(tiny(kind), client=shelf)).answer(question, num_beams=2), expected)


@pytest.mark.parametrize("kind", ["llava", "qwen2_vl"])
def test_forward_shares_entries_with_generate(kind) -> None:
    plain, model = tiny(kind), Watched(edgecache.cached(tiny(kind), client=Shelf()))
    question = asked(plain, [CAT])
    model.answer(question)
    with torch.no_grad(), layer_calls(model.tower) as calls:
        assert torch.equal(model.model(**question).logits, plain(**question).logits)
    assert not calls


def test_language_model_is_not_part_of_the_key() -> None:
    model = Watched(edgecache.cached(tiny("llava"), client=Shelf()))
    question = asked(model.model, [CAT])
    before = model.answer(question)
    model.model.model.language_model.norm.weight.data *= 2
    assert not torch.equal(model.answer(question), before)
    assert model.runs == 1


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
    del plain.model.get_image_features
    assert torch.equal(after, Watched(plain).answer(question))


def test_cache_key_depends_on_weight_dtype() -> None:
    shelf = Shelf()
    model = Watched(edgecache.cached(tiny("gemma3"), client=shelf))
    question = asked(model.model, [CAT])
    model.answer(question)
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


def test_model_outlives_its_node_and_uses_it_again() -> None:
    plain, shelf = tiny("llava"), Shelf()
    question = asked(plain, [CAT, DOG, CAR])
    expected = Watched(plain).answer(question)
    model = Watched(edgecache.cached(tiny("llava"), client=shelf))
    model.answer(question)
    shelf.dies_after = 0
    model.runs = 0
    assert torch.equal(model.answer(question), expected)
    assert torch.equal(model.answer(question), expected)
    assert model.runs == 2
    shelf.dies_after = 1 << 30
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


def test_slow_node_times_out_relative_to_encoding_time() -> None:
    shelf = Shelf()
    model = Watched(edgecache.cached(tiny("llava"), client=shelf))
    model.answer(asked(model.model, [CAT]))
    question = asked(model.model, [DOG])
    shelf.response_s, model.runs = 5.0, 0
    began = time.monotonic()
    with torch.no_grad():
        model.model(**question)
    assert time.monotonic() - began < 4
    assert edgecache.cache_info(model.model).misses == 2
    shelf.response_s = 0.0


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


def test_video_features_keep_all_tower_outputs() -> None:
    model = edgecache.cached(tiny("qwen3_vl"), client=Shelf())
    frames = {"pixel_values_videos": CAT.pixels(16, 3 * 2 * 14**2), "video_grid_thw": torch.tensor([[2, 2, 4]])}
    with torch.no_grad():
        miss, hit = (model.model.get_video_features(**frames) for _ in range(2))
    torch.testing.assert_close(hit, miss, rtol=0, atol=0)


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
def test_third_party_code_in_the_tower_never_gets_stale_features(change) -> None:
    shelf = Shelf()
    model = Watched(edgecache.cached(tiny("llava"), client=shelf))
    question = asked(model.model, [CAT])
    before = model.answer(question)
    change(model.model.model.multi_modal_projector)
    assert not torch.equal(model.answer(question), before)
    assert len(shelf.held) == (1 if change is by_hook else 2)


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
    assert (shelf.gets, sent.model.model.get_image_features.cache._client.gets) == (1, 1)


def test_model_pickled_by_an_earlier_release_is_cached() -> None:
    from edgecache.node.client.vlm.asking import Asking
    from edgecache.node.client.vlm.tower import Towers

    class OldWrapper:
        def __reduce__(self):
            return object.__new__, (Asking,), state

    plain, saved = tiny("llava"), tiny("llava")
    question = asked(plain, [CAT])
    expected = Watched(plain).answer(question)
    cache = model_cache.ModelCache(Shelf(), exact=True)
    state = {"make": saved.model.get_image_features, "_sharing": cache, "_towers": Towers(), "_warned": set()}
    saved.model.get_image_features = OldWrapper()
    answers, runs = Watched(pickle.loads(pickle.dumps(saved))).answers([question] * 2)  # noqa: S301
    assert same(answers, [expected] * 2)
    assert runs == 1


def test_unsupported_models_are_unchanged(caplog) -> None:
    words = transformers.LlamaForCausalLM(transformers.LlamaConfig(**WORDS))
    with caplog.at_level(logging.WARNING):
        assert edgecache.cached(words, client=Shelf()) is words
    assert "LlamaForCausalLM has no image encoder" in caplog.text
    with pytest.raises(edgecache.InvalidValue, match="model of type str"):
        edgecache.cached("llava")


@pytest.mark.soak
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("option", ["load_in_4bit", "load_in_8bit"])
def test_quantized_model_hits_from_its_first_call(tmp_path, option) -> None:
    pytest.importorskip("bitsandbytes")
    pytest.importorskip("accelerate")

    def load():
        options = {"device_map": "cpu", "quantization_config": transformers.BitsAndBytesConfig(**{option: True})}
        return transformers.AutoModelForImageTextToText.from_pretrained(tmp_path, **options)

    original, shelf = tiny("llava"), Shelf()
    original.save_pretrained(tmp_path)
    chat = [asked(original, images) for images in ([CAT], [CAT, DOG], [CAT, DOG, CAR])]
    first, _ = Watched(edgecache.cached(load(), client=shelf)).answers(chat)
    second = Watched(edgecache.cached(load(), client=shelf))
    answers, runs = second.answers(chat)
    assert torch.equal(first[0], Watched(load()).answer(chat[0]))
    assert same(answers, first)
    assert (runs, edgecache.cache_info(second.model).hits) == (0, 6)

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
from edgecache.integrations import model_cache, statistics
from edgecache.integrations.torch_modules import call as module_call
from torch import nn

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.tiny_vlms import WORDS, SyntheticImage, image_inputs, list_kinds, model_inputs, tiny
from tests.integrations.torch_modules.layer_calls import layer_calls
from tests.time_limits import TIME_FACTOR

CAT, DOG, CAR = SyntheticImage(1), SyntheticImage(2, crops=5), SyntheticImage(3)


@pytest.fixture(autouse=True)
def deterministic(monkeypatch):
    monkeypatch.setattr(statistics, "WINDOW", 1000)  # Tiny models may be faster than a lookup.
    torch.set_num_threads(1)


def generate_logits(model, inputs, **options):
    """Return the logits of each generated token, which reveal any change in the features."""
    output = model.generate(
        **inputs, max_new_tokens=2, do_sample=False, output_logits=True, return_dict_in_generate=True, **options
    )
    settled()
    return torch.stack(output.logits)


class ObservedModel:
    """Generates with a model and counts the runs of its vision tower. Counting needs a tracer, which is slow."""

    def __init__(self, model) -> None:
        self.model = model
        self.runs = 0
        self.tower = next(part for name, part in model.base_model.named_children() if name.startswith("vis"))

    def generate_logits(self, inputs):
        with layer_calls(self.tower) as calls:
            logits = generate_logits(self.model, inputs)
        self.runs += len(calls)
        return logits

    def generate_each(self, prompts) -> tuple[list[torch.Tensor], int]:
        self.runs = 0
        return [self.generate_logits(prompt) for prompt in prompts], self.runs


def all_equal(actual, expected) -> bool:
    return all(torch.equal(left, right) for left, right in zip(actual, expected, strict=True))


# One kind for each layout of the inputs. test_call_policy.py runs the others.
@pytest.mark.slow
@pytest.mark.parametrize("kind", list_kinds("gemma3", "idefics3", "llava_next", "llava_onevision", "qwen3_vl"))
def test_image_is_encoded_once_across_devices(kind) -> None:
    plain, client = tiny(kind), FakeClient()
    # A chat's second turn repeats the first turn's image. The last prompt is a batch with one and two images.
    prompts = [model_inputs(plain, *texts) for texts in ([[CAT]], [[CAT, DOG]], [[DOG], [CAR, CAT]])]
    expected, runs = ObservedModel(plain).generate_each(prompts)
    assert runs == 3
    first = edgecache.cached(tiny(kind), client=client)
    assert all_equal([generate_logits(first, prompt) for prompt in prompts], expected)
    second = ObservedModel(edgecache.cached(tiny(kind), client=client))
    outputs, runs = second.generate_each(prompts)
    assert all_equal(outputs, expected)
    assert runs == 0

    # Independence has been established, so a new chat encodes each image or tile exactly once.
    bird, fish = SyntheticImage(4), SyntheticImage(5, crops=5)
    chat = [model_inputs(plain, *texts) for texts in ([[bird]], [[bird, fish]], [[fish], [CAR, bird]])]
    outputs, runs = second.generate_each(chat)
    assert all_equal(outputs, [generate_logits(plain, prompt) for prompt in chat])
    # LLaVA-OneVision encodes an image in more detail when it is alone in its prompt.
    misses = {"idefics3": 8, "internvl": 8, "smolvlm": 8, "llava_onevision": 4}.get(kind, 2)
    assert edgecache.cache_info(second.model).misses == misses
    assert runs == (3 if kind == "llava_onevision" else 2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["llava", "qwen3_vl", "smolvlm"])
def test_beam_search_output_is_unchanged(kind) -> None:
    plain, client = tiny(kind), FakeClient()
    prompt = model_inputs(plain, [CAT], [DOG, CAR])
    expected = generate_logits(plain, prompt, num_beams=2)
    for _ in range(2):
        model = edgecache.cached(tiny(kind), client=client)
        assert torch.equal(generate_logits(model, prompt, num_beams=2), expected)


@pytest.mark.parametrize("kind", ["llava", "qwen2_vl"])
def test_forward_shares_entries_with_generate(kind) -> None:
    plain, model = tiny(kind), ObservedModel(edgecache.cached(tiny(kind), client=FakeClient()))
    prompt = model_inputs(plain, [CAT])
    generate_logits(model.model, prompt)
    with torch.no_grad(), layer_calls(model.tower) as calls:
        assert torch.equal(model.model(**prompt).logits, plain(**prompt).logits)
    assert not calls


@pytest.mark.slow
@pytest.mark.parametrize("family", ["Sam", "SamHQ", "Sam2"])
def test_segmenter_encodes_an_image_once_for_all_clicks(family) -> None:
    sizes = {"hidden_size": 32, "image_size": 64}
    vision = sizes | {"num_hidden_layers": 1, "num_attention_heads": 1, "patch_size": 16, "mlp_dim": 8}
    vision |= {"output_channels": 32, "num_pos_feats": 16, "global_attn_indexes": [0], "initializer_range": 0.2}
    if family == "Sam2":
        backbone = {"image_size": [64, 64], "blocks_per_stage": [1] * 4, "global_attention_blocks": [0]}
        backbone["model_type"] = "sam2_hiera_det_model"
        vision = {
            "backbone_config": backbone,
            "fpn_hidden_size": 32,
            "backbone_feature_sizes": [[16, 16], [8, 8], [4, 4]],
        }
    decoder = {"hidden_size": 32, "mlp_dim": 8, "vit_dim": 32}
    config = getattr(transformers, f"{family}Config")(
        vision_config=vision, prompt_encoder_config=sizes, mask_decoder_config=decoder
    )
    plain = getattr(transformers, f"{family}Model")(config).eval()
    model = edgecache.cached(copy.deepcopy(plain), client=FakeClient())
    pixels = CAT.pixels(1, 3, 64, 64)
    with torch.no_grad():
        for x in 5.0, 25.0, 45.0:
            click = {"pixel_values": pixels, "input_points": torch.tensor([[[[x, 9.0]]]])}
            assert torch.equal(model(**click).pred_masks, plain(**click).pred_masks)
        model.get_image_embeddings(pixels)
    assert edgecache.cache_info(model).misses == 1
    assert edgecache.cache_info(model).hits == 3


def test_language_model_is_not_part_of_the_key() -> None:
    model = ObservedModel(edgecache.cached(tiny("llava"), client=FakeClient()))
    prompt = model_inputs(model.model, [CAT])
    before = model.generate_logits(prompt)
    model.model.model.language_model.norm.weight.data *= 2
    assert not torch.equal(model.generate_logits(prompt), before)
    assert model.runs == 1


def test_different_weights_do_not_share_features() -> None:
    client = FakeClient()
    for seed in (7, 8):
        plain = tiny("llava", seed)
        prompt = model_inputs(plain, [CAT])
        model = ObservedModel(edgecache.cached(tiny("llava", seed), client=client))
        assert torch.equal(model.generate_logits(prompt), generate_logits(plain, prompt))
        assert model.runs == 1


def by_optimizer(weight) -> None:
    weight.add_(0.5)


def by_data(weight) -> None:  # This is how adapters are merged.
    weight.data += 0.5


@pytest.mark.parametrize("change", [by_optimizer, by_data])
def test_weight_change_creates_a_new_version(change) -> None:
    model = edgecache.cached(tiny("qwen2_5_vl"), client=FakeClient())
    prompt = model_inputs(model, [CAT])
    before = generate_logits(model, prompt)
    with torch.no_grad():
        change(model.model.visual.merger.mlp[0].weight)
    after = generate_logits(model, prompt)
    assert not torch.equal(after, before)
    assert edgecache.cache_info(model).hits == 0
    plain = copy.deepcopy(model)
    del plain.model.get_image_features
    assert torch.equal(after, generate_logits(plain, prompt))


def test_cache_key_depends_on_weight_dtype() -> None:
    client = FakeClient()
    model = edgecache.cached(tiny("gemma3"), client=client)
    prompt = model_inputs(model, [CAT])
    generate_logits(model, prompt)
    wide = ObservedModel(edgecache.cached(tiny("gemma3", dtype=torch.float32), client=client))
    wide.generate_logits(prompt)
    assert wide.runs == 1


def test_entry_with_an_unknown_layout_is_ignored() -> None:
    client = FakeClient()
    model = edgecache.cached(tiny("llava"), client=client)
    prompt = model_inputs(model, [CAT])
    expected = generate_logits(model, prompt)
    for features in client.stored.values():
        features._note = {"form": "of some kind"}
    assert torch.equal(generate_logits(model, prompt), expected)


# -- node failures ---------------------------------------------------------------------------------------------


def test_model_outlives_its_node_and_uses_it_again() -> None:
    plain, client = tiny("llava"), FakeClient()
    prompt = model_inputs(plain, [CAT, DOG, CAR])
    expected = generate_logits(plain, prompt)
    model = ObservedModel(edgecache.cached(tiny("llava"), client=client))
    generate_logits(model.model, prompt)
    client.fails_after = 0
    assert torch.equal(model.generate_logits(prompt), expected)
    assert torch.equal(model.generate_logits(prompt), expected)
    assert model.runs == 2
    client.fails_after = 1 << 30
    model.runs = 0
    assert torch.equal(model.generate_logits(prompt), expected)
    assert model.runs == 0


def test_without_a_node_the_model_works_as_before(caplog) -> None:
    client = FakeClient()
    client.fails_after = 0
    model = ObservedModel(edgecache.cached(tiny("internvl"), client=client))
    prompt = model_inputs(tiny("internvl"), [CAT])
    assert torch.equal(model.generate_logits(prompt), model.generate_logits(prompt))
    assert (model.runs, client.stored) == (2, {})
    [record] = caplog.records
    assert "until a node responds: it is dead" in record.message


def test_slow_node_times_out_relative_to_encoding_time() -> None:
    client = FakeClient()
    model = ObservedModel(edgecache.cached(tiny("llava"), client=client))
    model.generate_logits(model_inputs(model.model, [CAT]))
    prompt = model_inputs(model.model, [DOG])
    client.response_s = 5.0 * TIME_FACTOR
    model.runs = 0
    started = time.monotonic()
    with torch.no_grad():
        model.model(**prompt)
    assert time.monotonic() - started < 4 * TIME_FACTOR
    assert edgecache.cache_info(model.model).misses == 2
    client.response_s = 0.0


# -- cache bypass ----------------------------------------------------------------------------------------------


def test_a_tower_in_training_gets_its_gradients() -> None:
    client = FakeClient()
    model = edgecache.cached(tiny("llava", dtype=torch.float32), client=client)
    prompt = model_inputs(model, [CAT])
    model(**prompt).logits.sum().backward()
    assert model.model.multi_modal_projector.linear_1.weight.grad.abs().sum() > 0
    model.train()(**prompt)
    settled()
    assert not client.stored


def test_video_features_keep_all_tower_outputs() -> None:
    model = edgecache.cached(tiny("qwen3_vl"), client=FakeClient())
    frames = {"pixel_values_videos": CAT.pixels(16, 3 * 2 * 14**2), "video_grid_thw": torch.tensor([[2, 2, 4]])}
    with torch.no_grad():
        miss, hit = (model.model.get_video_features(**frames) for _ in range(2))
    torch.testing.assert_close(hit, miss, rtol=0, atol=0)


class Adapter(nn.Module):
    """Like a real adapter, its output depends on more than the wrapped layer."""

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
    client = FakeClient()
    model = edgecache.cached(tiny("llava"), client=client)
    prompt = model_inputs(model, [CAT])
    before = generate_logits(model, prompt)
    change(model.model.multi_modal_projector)
    assert not torch.equal(generate_logits(model, prompt), before)
    assert len(client.stored) == (1 if change is by_hook else 2)


def test_direct_call_returns_all_tower_outputs() -> None:
    model = edgecache.cached(tiny("paligemma"), client=FakeClient())
    for _ in range(2):
        with torch.no_grad():
            assert model.get_image_features(**image_inputs("paligemma", [CAT])).last_hidden_state is not None
        settled()


@pytest.mark.parametrize("kind", ["smolvlm", "llava", "paligemma"])
def test_direct_call_also_serves_generate(kind) -> None:
    client, images = FakeClient(), [CAT, DOG]
    job = edgecache.cached(tiny(kind), client=client)
    with torch.no_grad():
        job.get_image_features(**image_inputs(kind, images))
    settled()
    kiosk, plain = edgecache.cached(tiny(kind), client=client), tiny(kind)
    assert torch.equal(
        generate_logits(kiosk, model_inputs(plain, images)), generate_logits(plain, model_inputs(plain, images))
    )
    generate_logits(kiosk, model_inputs(plain, [DOG]))
    assert edgecache.cache_info(kiosk).misses == 0
    assert edgecache.cache_info(kiosk).hits > 0


@pytest.mark.parametrize("options", [{}, {"name": "guide", "version": "1"}])
@pytest.mark.parametrize(("first", "second"), [("bfloat16", "float32"), ("float32", "float16"), ("float32", "float32")])
def test_model_that_is_cached_only_in_another_dtype_is_reported(first, second, options, tmp_path, caplog) -> None:
    client = FakeClient()
    tiny("llava").save_pretrained(tmp_path)
    for dtype, images in (first, [CAT, DOG]), (second, [CAR, DOG]):
        module_call._own_versions.clear()
        model = transformers.AutoModelForImageTextToText.from_pretrained(tmp_path, dtype=dtype)
        prompt = model_inputs(model, images)
        generate_logits(edgecache.cached(model, client=client, **options), prompt)
    warnings = [record.getMessage() for record in caplog.records if record.name.startswith("edgecache")]
    assert len(warnings) == (first != second)
    assert all(f"in the dtype torch.{first}" in warning for warning in warnings)


def test_compiled_graph_bypasses_the_cache(monkeypatch) -> None:
    model = ObservedModel(edgecache.cached(tiny("llava"), client=FakeClient()))
    prompt = model_inputs(model.model, [CAT])
    generate_logits(model.model, prompt)
    monkeypatch.setattr(torch.compiler, "is_compiling", lambda: True)
    model.generate_logits(prompt)
    assert model.runs == 1


def test_copied_model_is_cached_independently() -> None:
    client = FakeClient()
    model = edgecache.cached(edgecache.cached(tiny("llava"), client=FakeClient()), client=client)
    prompt = model_inputs(model, [CAT])
    clone = copy.deepcopy(model)
    expected = generate_logits(model, prompt)
    with torch.no_grad():
        clone.model.multi_modal_projector.linear_1.weight.zero_()
    assert not torch.equal(generate_logits(clone, prompt), expected)
    assert len(client.stored) == 2


def test_model_can_be_pickled() -> None:
    client = FakeClient()
    model = edgecache.cached(tiny("llava"), client=client)
    data = io.BytesIO()
    torch.save(model, data)
    data.seek(0)
    restored = torch.load(data, weights_only=False)
    prompt = model_inputs(model, [CAT])
    assert torch.equal(generate_logits(restored, prompt), generate_logits(model, prompt))
    assert (client.gets, restored.model.get_image_features.cache._client.gets) == (1, 1)


def test_model_pickled_by_an_earlier_release_is_cached() -> None:
    from edgecache.node.client.vlm.asking import Asking
    from edgecache.node.client.vlm.tower import Towers

    class OldWrapper:
        def __reduce__(self):
            return object.__new__, (Asking,), state

    plain, saved = tiny("llava"), tiny("llava")
    prompt = model_inputs(plain, [CAT])
    expected = generate_logits(plain, prompt)
    cache = model_cache.ModelCache(FakeClient(), exact=True)
    state = {"make": saved.model.get_image_features, "_sharing": cache, "_towers": Towers(), "_warned": set()}
    saved.model.get_image_features = OldWrapper()
    outputs, runs = ObservedModel(pickle.loads(pickle.dumps(saved))).generate_each([prompt] * 2)  # noqa: S301
    assert all_equal(outputs, [expected] * 2)
    assert runs == 1


def test_unsupported_models_are_unchanged(caplog) -> None:
    text_model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**WORDS))
    with caplog.at_level(logging.WARNING):
        assert edgecache.cached(text_model, client=FakeClient()) is text_model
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

    original, client = tiny("llava"), FakeClient()
    original.save_pretrained(tmp_path)
    chat = [model_inputs(original, images) for images in ([CAT], [CAT, DOG], [CAT, DOG, CAR])]
    first, _ = ObservedModel(edgecache.cached(load(), client=client)).generate_each(chat)
    second = ObservedModel(edgecache.cached(load(), client=client))
    outputs, runs = second.generate_each(chat)
    assert torch.equal(first[0], ObservedModel(load()).generate_logits(chat[0]))
    assert all_equal(outputs, first)
    assert (runs, edgecache.cache_info(second.model).hits) == (0, 6)


@pytest.mark.parametrize("model", [len, torch.nn.Identity()], ids=["function", "module"])
def test_encoder_is_only_for_a_llama(model):
    with pytest.raises(edgecache.InvalidValue, match=r"encoder is for a llama_cpp\.Llama"):
        edgecache.cached(encoder="int8:vlm")(model)

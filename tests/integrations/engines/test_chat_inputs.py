"""`prepare_chat`, against transformers and a real node."""

import copy
import pickle
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from edgecache import InvalidValue, Refused, SyncClient, prepare_chat

from tests.kiosks import DIGEST, WIDE, by_url, open_museum, store_as_in_0_12, to_data_url, turn
from tests.small_vlm import SIDE, WIDTH, draw_png, make_image_processor, open_image
from tests.spies import watch


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with open_museum(tmp_path_factory.mktemp("site"), exact=True) as site:
        yield site


@pytest.fixture
def model(site):
    return copy.deepcopy(site.model)


def chat(*images, text="What is this?"):
    content = []
    for image in images:
        content += [{"type": "image", "image": image}, {"type": "text", "text": "and"}]
    return [{"role": "user", "content": [*content, {"type": "text", "text": text}]}]


def prepare(site, model, *images, **options):
    return prepare_chat(model, site.processor, chat(*images), **{"client": site.client, **options})


def compute_logits(model, inputs):
    output = model.generate(**inputs, max_new_tokens=2, output_logits=True, return_dict_in_generate=True)
    return torch.cat(output.logits)


def test_hashes_and_files_give_the_prompt_and_logits_of_transformers(site, model, tmp_path):
    square = draw_png(90, 100)
    (tmp_path / "square.png").write_bytes(square)
    images = DIGEST, str(tmp_path / "square.png"), DIGEST[:12], bytes.fromhex(DIGEST)
    inputs = prepare(site, model, *images, exact=True)
    prompt = site.processor.apply_chat_template(chat(*images), tokenize=False)
    pixels = [open_image(file) for file in (WIDE, square, WIDE, WIDE)]
    expected = site.processor(text=prompt, images=[pixels], return_tensors="pt")
    assert inputs["input_ids"].tolist() == expected["input_ids"].tolist()
    torch.testing.assert_close(compute_logits(model, inputs), compute_logits(model, expected), atol=0.005, rtol=0)


def with_settings(site, **settings):
    processor = copy.deepcopy(site.processor)
    processor.image_processor = make_image_processor(**settings)
    return processor


def process(processor, file):
    prompt = processor.apply_chat_template(chat(file), tokenize=False)
    return processor(text=prompt, images=[[open_image(file)]], return_tensors="pt")


@pytest.mark.parametrize("url", [f"sha256:{DIGEST}", to_data_url(WIDE)], ids=["digest", "data"])
def test_image_url_is_the_same_image(site, model, url):
    inputs = prepare_chat(
        model, site.processor, [turn("user", by_url(url), "and", "What is this?")], client=site.client
    )
    assert torch.equal(inputs.inputs_embeds, prepare(site, model, DIGEST).inputs_embeds)


def test_result_moves_like_that_of_a_processor(site, model):
    inputs = prepare(site, model, DIGEST).to("cpu", torch.bfloat16)
    assert (inputs.input_ids.dtype, inputs.inputs_embeds.dtype) == (torch.int64, torch.bfloat16)
    assert {name: value.to("cpu") for name, value in inputs.items()}.keys() == inputs.keys()


@pytest.mark.parametrize(
    "settings",
    [{"do_image_splitting": False}, {"do_image_splitting": False, "do_resize": False}, None],
    ids=["unsplit", "not resized", "low detail"],
)
def test_unsplit_image_is_served_from_the_last_tile(site, model, settings):
    unsplit = with_settings(site, **settings or {"do_image_splitting": False})
    image = by_url(f"sha256:{DIGEST}", None if settings else "low")
    messages = [turn("user", image, "and", "What is this?")]
    inputs = prepare_chat(model, unsplit if settings else site.processor, messages, client=site.client)
    expected = process(unsplit, WIDE)
    assert inputs.input_ids.tolist() == expected.input_ids.tolist()
    torch.testing.assert_close(compute_logits(model, inputs), compute_logits(model, expected), atol=0.03, rtol=0)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"longest_edge": SIDE}, "size"),
        ({"longest_edge": 2 * SIDE - 2}, "size"),
        ({"longest_edge": SIDE // 2, "do_image_splitting": False}, "size"),
        ({"do_resize": False}, "do_resize"),
        ({"image_mean": [0.5, 0.4, 0.5]}, "image_mean"),
        ({"image_std": 0.25, "do_image_splitting": False}, "image_std"),
        ({"do_normalize": False}, "image_mean"),
        ({"do_rescale": False}, "rescale_factor"),
        ({"resample": 0}, "resample"),
    ],
)
def test_processor_that_would_make_other_tiles_is_refused(site, model, settings, problem):
    with pytest.raises(InvalidValue, match=problem):
        prepare_chat(model, with_settings(site, **settings), chat(DIGEST), client=site.client)


def test_node_with_a_smaller_size_is_accepted(site, model):
    inputs = prepare_chat(model, with_settings(site, longest_edge=4 * SIDE), chat(DIGEST), client=site.client)
    assert torch.equal(inputs.inputs_embeds, prepare(site, model, DIGEST).inputs_embeds)


def test_entry_of_0_12_is_trusted_as_far_as_its_grid_allows(site, model):
    encoder = store_as_in_0_12(site)
    options = {"client": site.client, "encoder": encoder}
    assert prepare_chat(model, with_settings(site, image_mean=0.4), chat(DIGEST), **options).input_ids.numel()
    with pytest.raises(InvalidValue, match="1 × 2 tiles"):
        prepare_chat(model, with_settings(site, longest_edge=SIDE), chat(DIGEST), **options)


@pytest.mark.parametrize("method", ["lookup", "assistant"])
def test_speculative_decoding_gives_the_greedy_answer(site, model, method):
    assistant = copy.deepcopy(model)
    assistant.model.text_model.layers[1].mlp.down_proj.weight.mul_(0.5)
    options = {"assistant_model": assistant} if method == "assistant" else {"prompt_lookup_num_tokens": 10}
    messages = chat(DIGEST, text="assistant: abcdefghijk")  # A lookup finds the end of the prompt here.
    inputs = prepare_chat(model, site.processor, messages, client=site.client)
    expected = model.generate(**inputs, max_new_tokens=12, output_logits=True, return_dict_in_generate=True)
    output = model.generate(**inputs, max_new_tokens=12, output_logits=True, return_dict_in_generate=True, **options)
    assert output.sequences.tolist() == expected.sequences.tolist()
    torch.testing.assert_close(torch.cat(output.logits), torch.cat(expected.logits), atol=1e-4, rtol=0)
    assert b"edgecache" not in pickle.dumps(model)


def test_number_is_text(site, model):
    prompts = [prepare_chat(model, site.processor, chat(text=text), client=site.client) for text in (3, "3")]
    assert torch.equal(prompts[0].input_ids, prompts[1].input_ids)


def test_chat_without_images_is_plain_text(site, model):
    inputs = prepare(site, model)
    assert torch.equal(inputs["inputs_embeds"], model.get_input_embeddings()(inputs["input_ids"]))


@pytest.mark.parametrize(("digest", "remedy"), [("ab" * 32, "edgecache put"), ("ab" * 6, "the whole digest")])
def test_unknown_digest_is_refused(site, model, digest, remedy):
    with pytest.raises(Refused, match=remedy) as raised:
        prepare(site, model, digest)
    assert raised.value.status == 404


def test_mistyped_encoder_is_not_mistaken_for_a_missing_photograph(site, model):
    with pytest.raises(Refused, match="knows no encoder hf:vml"):
        prepare(site, model, DIGEST, encoder="hf:vml")
    with pytest.raises(Refused, match="`edgecache put --encoder hf:vlm`"):  # It may not be the node's default.
        prepare(site, model, "ab" * 32, encoder="hf:vlm")


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_another_dtype_and_language_model_are_accepted(site, model, dtype):
    model.model.text_model.norm.weight.mul_(2)
    assert prepare(site, model.to(dtype), DIGEST)["inputs_embeds"].dtype == dtype


@pytest.mark.parametrize(
    ("name", "part"),
    [
        ("connector.modality_projection.proj.weight", "connector"),
        ("vision_model.encoder.layers.1.mlp.fc2.weight", "tower"),
        ("vision_model.encoder.layers.0.self_attn.q_proj.bias", "tower"),
        ("vision_model.embeddings.patch_embedding.weight", "tower"),
        ("vision_model.post_layernorm.weight", "tower"),
    ],
)
def test_slightly_tuned_weights_are_refused(site, model, name, part):
    model.model.get_parameter(name).mul_(1.0001)
    with pytest.raises(InvalidValue, match=f"another {part}"):
        prepare(site, model, DIGEST)


def test_adapter_on_the_tower_is_refused(site, model):
    model.model.vision_model.encoder.layers[0].mlp.fc1.lora_A = torch.nn.Linear(64, 2)
    with pytest.raises(InvalidValue, match="another tower"):
        prepare(site, model, DIGEST)


def quantize(module, *kinds):
    configs = {
        torch.nn.Linear: torch.ao.quantization.default_dynamic_qconfig,
        torch.nn.Embedding: torch.ao.quantization.float_qparams_weight_only_qconfig,
    }
    torch.ao.quantization.quantize_dynamic(module, {kind: configs[kind] for kind in kinds}, inplace=True)


@pytest.mark.parametrize("part", ["connector", "vision_model"])
def test_quantized_model_is_told_what_to_quantize(site, model, part):
    expected = prepare(site, model, DIGEST).inputs_embeds
    quantize(model.model.text_model, torch.nn.Linear, torch.nn.Embedding)
    torch.testing.assert_close(prepare(site, model, DIGEST).inputs_embeds, expected, atol=0.002, rtol=0)
    quantize(model.model.get_submodule(part), torch.nn.Linear)
    with pytest.raises(InvalidValue, match=r"quantize only model\.model\.text_model"):
        prepare(site, model, DIGEST)


def load_without_tower(model, directory, **options):
    model.save_pretrained(directory)
    model = type(model).from_pretrained(directory, **options).requires_grad_(False)
    model.model.vision_model = None
    return model


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_removed_tower_is_sampled_from_its_file(site, model, tmp_path, dtype):
    model.model.text_model.layers[0].self_attn.q_proj.weight.mul_(2)
    kiosk = load_without_tower(model, tmp_path, dtype=dtype)
    expected = prepare(site, kiosk, DIGEST).inputs_embeds
    model.model.text_model.layers[0].self_attn.q_proj.weight.mul_(2)
    model.model.vision_model.encoder.layers[1].self_attn.q_proj.weight.mul_(1.05)
    with pytest.raises(InvalidValue, match="another tower"):
        prepare(site, load_without_tower(model, tmp_path, dtype=dtype), DIGEST, encoder="hf:vlm")
    assert torch.equal(prepare(site, kiosk, DIGEST).inputs_embeds, expected), "the new files are not the kiosk's"


@pytest.mark.parametrize("place", ["revision", "subfolder"])
@pytest.mark.parametrize("is_tower_only", [False, True])
def test_removed_tower_is_not_mistaken_for_another_checkpoints(
    site, model, tmp_path, monkeypatch, place, is_tower_only
):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path))
    name, folders = str(tmp_path), [tmp_path, tmp_path / "checkpoint-1"]
    if place == "revision":
        name, folders = "museum/guide", [tmp_path / "models--museum--guide/snapshots" / each for each in "ab"]
    same = load_without_tower(model, folders[0])
    model.model.vision_model.post_layernorm.weight.mul_(2)
    model.model.text_model.layers[0].self_attn.q_proj.weight.mul_(1 if is_tower_only else 2)
    tuned = load_without_tower(model, folders[1])
    same.name_or_path = tuned.name_or_path = name
    with pytest.raises(InvalidValue, match="several checkpoints" if is_tower_only else "another tower"):
        prepare(site, tuned, DIGEST, encoder="hf:vlm")
    assert is_tower_only or prepare(site, same, DIGEST, encoder="hf:vlm").input_ids.numel()


def test_model_without_a_tower_must_be_its_checkpoint(site, model, tmp_path):
    kiosk = load_without_tower(model, tmp_path)
    kiosk.model.text_model.layers[1].self_attn.v_proj.weight.add_(0.001)
    with pytest.raises(InvalidValue, match="merging an adapter"):
        prepare(site, kiosk, DIGEST, encoder="hf:vlm")


@pytest.mark.parametrize("files", ["gone", "without a tower", "damaged"])
def test_named_encoder_is_trusted_without_the_towers_file(site, model, tmp_path, files):
    kiosk = copy.deepcopy(load_without_tower(model, tmp_path / "model"))
    if files == "gone":
        (tmp_path / "model").rename(tmp_path / "elsewhere")
    elif files == "damaged":
        (tmp_path / "model/model.safetensors").write_bytes(b"damaged")
    else:
        kiosk.save_pretrained(tmp_path / "model")
    with pytest.raises(InvalidValue, match="no vision tower"):
        prepare(site, kiosk, DIGEST)
    assert prepare(site, kiosk, DIGEST, encoder="hf:vlm").input_ids.numel()


def add_lora(model, how, **settings):
    peft = pytest.importorskip("peft", reason="`make test-kiosk` runs this")
    config = peft.LoraConfig(r=2, init_lora_weights=False, **settings)
    if how == "peft":
        return peft.get_peft_model(model, config)
    model.add_adapter(config)
    return model


@pytest.mark.parametrize("how", ["peft", "transformers"])
@pytest.mark.parametrize("removal", ["never", "before", "after"])
def test_lora_that_reaches_the_tower_is_refused(site, model, how, removal):
    inner = model.model
    if removal == "before":
        inner.vision_model = None
    adapted = add_lora(model, how, target_modules=["q_proj", "v_proj"])
    if removal == "after":
        inner.vision_model = None
    with pytest.raises(InvalidValue, match="merge_and_unload"):
        prepare(site, adapted, DIGEST, encoder="hf:vlm")


def test_adapter_that_retrains_the_removed_tower_is_refused(site, model):
    adapted = add_lora(model, "peft", target_modules=["o_proj"], modules_to_save=["post_layernorm"])
    model.model.vision_model = None
    with pytest.raises(InvalidValue, match="also targets the tower"):
        prepare(site, adapted, DIGEST, encoder="hf:vlm")


@pytest.mark.parametrize("how", ["peft", "transformers"])
def test_lora_on_the_language_model_is_accepted(site, model, tmp_path, how):
    kiosk = load_without_tower(model, tmp_path)
    adapted = add_lora(kiosk, how, target_modules=r".*text_model.*\.q_proj")
    inputs = prepare(site, adapted, DIGEST, encoder="hf:vlm")
    assert torch.equal(inputs.inputs_embeds, prepare(site, model, DIGEST).inputs_embeds)
    expected = adapted.generate(**inputs, max_new_tokens=6)
    assert torch.equal(adapted.generate(**inputs, max_new_tokens=6, prompt_lookup_num_tokens=4), expected)


@pytest.mark.parametrize("removal", ["none", "meta", "no layers"])
def test_model_without_a_tower_must_name_the_encoder(site, model, removal):
    expected = prepare(site, model, DIGEST)["inputs_embeds"]
    if removal == "none":
        model.model.vision_model = None
    elif removal == "meta":
        model.model.vision_model.to("meta")
    else:
        del model.model.vision_model.encoder.layers[:]
    with pytest.raises(InvalidValue, match="no vision tower"):
        prepare(site, model, DIGEST)
    assert torch.equal(prepare(site, model, DIGEST, encoder="hf:vlm")["inputs_embeds"], expected)
    with SyncClient(site.url, encoder="hf:vlm") as client:
        assert torch.equal(prepare(site, model, DIGEST, client=client)["inputs_embeds"], expected)


def test_entry_without_a_note_is_refused(site, model):
    site.client.put("name:plain", np.ones((4, WIDTH), np.float32), encoder="plain", version="1")
    with pytest.raises(InvalidValue, match="not a vision-language model's image tokens"):
        prepare(site, model, "name:plain", encoder="plain")


@pytest.mark.parametrize(
    ("messages", "problem"),
    [
        (chat(DIGEST, text="<image>"), "contains <image>"),
        ([chat(DIGEST)], "pass one chat"),
        ([{"role": "user", "content": [{"type": "image", "url": "cat.jpg"}]}], "a digest or a file"),
        ([{"role": "user", "content": [{"type": "video", "path": "cat.mp4"}]}], "a digest or a file"),
    ],
)
def test_unusable_chat_is_refused(site, model, messages, problem):
    with pytest.raises(InvalidValue, match=problem):
        prepare_chat(model, site.processor, messages, client=site.client)


def test_another_family_is_sent_to_cached(site):
    with pytest.raises(InvalidValue, match=r"edgecache\.cached"):
        prepare(site, SimpleNamespace(config=SimpleNamespace(model_type="llava")), DIGEST)


def test_chat_beyond_the_context_is_refused_before_all_images_are_fetched(site, model, monkeypatch):
    fetches = watch(monkeypatch, site.client, "get")
    with pytest.raises(InvalidValue, match="context has room for") as raised:
        prepare(site, model, *[DIGEST] * 4_000)
    assert (raised.value.code, fetches.call_count < 1_000) == ("context_length_exceeded", True)
    with pytest.raises(InvalidValue, match="context has room for"):
        prepare_chat(model, site.processor, chat(text="word " * 5_000), client=site.client)

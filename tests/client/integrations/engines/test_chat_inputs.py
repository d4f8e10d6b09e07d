"""`prepare_chat`, against transformers and a real node."""

import copy
from hashlib import sha256
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from edgecache import InvalidValue, Refused, SyncClient, prepare_chat

from tests.small_vlm import WIDTH, draw_png, open_image, save_vlm
from tests.system.nodes import Nodes

WIDE = draw_png(300, 120)
DIGEST = sha256(WIDE).hexdigest()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    model, processor = save_vlm(folder / "vlm")
    nodes = Nodes(folder, is_forked=True)
    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
            url = nodes.start("--encoder", f"hf:{folder}/vlm", "--no-mdns").url
        with SyncClient(url) as client:
            client.encode(WIDE, exact=True)
            yield SimpleNamespace(model=model, processor=processor, client=client, url=url)
    finally:
        nodes.kill_all()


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


def test_chat_without_images_is_plain_text(site, model):
    inputs = prepare(site, model)
    assert torch.equal(inputs["inputs_embeds"], model.get_input_embeddings()(inputs["input_ids"]))


@pytest.mark.parametrize(("digest", "remedy"), [("ab" * 32, "Pass the image's file"), ("ab" * 6, "the whole digest")])
def test_unknown_digest_is_refused(site, model, digest, remedy):
    with pytest.raises(Refused, match=remedy) as raised:
        prepare(site, model, digest)
    assert raised.value.status == 404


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

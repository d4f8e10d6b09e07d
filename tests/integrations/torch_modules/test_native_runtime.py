"""`cached(model, runtime="native")` stays close to torch, follows the weights, and keeps its results apart."""

import copy
import errno
import os
import pickle
import weakref
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from unittest import mock

import edgecache
import pytest
import torch
import transformers as t
from edgecache.encoder.models.agreement import compute_worst_cosine
from edgecache.encoder.native.calibration import draw_images
from edgecache.integrations import statistics
from edgecache.integrations.torch_modules import native_packing, native_runtime, tower_files
from PIL import Image
from torch import nn

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.tiny_vlms import SIDE, VISION_CONFIG, SyntheticImage, model_inputs, tiny
from tests.integrations.torch_modules.layer_calls import layer_calls
from tests.system.real_models import PHOTOS

pytestmark = pytest.mark.slow

PIXELS = SyntheticImage(1).pixels(3, 3, SIDE, SIDE)
ONE, OTHER = PIXELS[:1], PIXELS[1:2]
pack_tower = native_packing.pack_tower
draw_once = cache(draw_images)


@pytest.fixture(autouse=True)
def packs(monkeypatch, tmp_path):
    """Counts how often a tower is packed."""
    monkeypatch.setattr(statistics, "WINDOW", 1000)  # Tiny models may be faster than a lookup.
    monkeypatch.setattr(native_runtime, "is_accelerated", lambda: True)
    monkeypatch.setattr(native_packing, "draw_images", draw_once)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(native_packing, "pack_tower", mock.Mock(wraps=pack_tower))
    torch.set_num_threads(1)
    with torch.no_grad():
        yield native_packing.pack_tower
    torch.set_num_threads(1)


def tower(kind="CLIPVision", **options):
    torch.default_generator.manual_seed(0)
    model = getattr(t, f"{kind}Model")(getattr(t, f"{kind}Config")(**VISION_CONFIG, **options))
    for weight in model.parameters():  # Biases and norms start out neutral, which would hide a mix-up.
        weight.add_(0.1 * torch.randn_like(weight))
    return model.eval()


def native(model, client=None, **options):
    return edgecache.cached(model, client=client or FakeClient(), runtime="native", **options)


def part(model, suffix):
    return next(layer for name, layer in model.named_modules() if name.endswith(suffix))


def assert_native(actual, expected):
    assert actual.shape == expected.shape
    assert 0 < torch.dist(actual, expected) / expected.norm() < 2e-3


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("CLIPVision", {}),
        ("SiglipVision", {}),
        ("ViT", {"qkv_bias": False}),
        ("DeiT", {}),
        ("Dinov2", {}),
        ("Dinov2WithRegisters", {"use_swiglu_ffn": True}),
    ],
)
def test_tower_returns_every_output_of_torch(kind, options, caplog):
    model = tower(kind, **options)
    expected = model(ONE, output_hidden_states=True)
    actual = native(model)(ONE, output_hidden_states=True)
    assert not caplog.messages
    assert (type(actual), list(actual)) == (type(expected), list(expected))
    assert_native(actual.last_hidden_state, expected.last_hidden_state)
    assert_native(actual.pooler_output, expected.pooler_output)
    assert_native(torch.stack(actual.hidden_states), torch.stack(expected.hidden_states))


@pytest.mark.parametrize(
    "kind",
    ["smolvlm", "idefics3", "llava"]
    + [pytest.param(kind, marks=pytest.mark.soak) for kind in ("gemma3", "llava_next", "llava_onevision", "paligemma")],
)
def test_second_device_neither_packs_nor_runs_the_tower(kind, packs, caplog):
    first, second, client = tiny(kind, dtype=torch.float32), tiny(kind, dtype=torch.float32), FakeClient()
    inputs = model_inputs(first, [SyntheticImage(1), SyntheticImage(2)])
    expected = first(**inputs).logits
    actual = native(first, client)(**inputs).logits
    settled()
    assert "native runtime" not in caplog.text
    assert_native(actual, expected)
    with layer_calls(part(second, "patch_embedding")) as calls:
        assert torch.equal(native(second, client)(**inputs).logits, actual)
    assert (calls, packs.call_count) == ([], 1)
    assert edgecache.cache_info(second).hits > 1


@pytest.mark.parametrize("identity", [{}, {"name": "tower", "version": 1}])
def test_runtimes_never_share_an_entry(identity):
    model, client = tower(), FakeClient()
    expected = model(ONE)[0]
    for hits in (0, 1):
        assert_native(native(model, client, **identity)(ONE)[0], expected)
        settled()
        assert edgecache.cache_info(model).hits == hits
        assert torch.equal(edgecache.cached(model, client=client, **identity)(ONE)[0], expected)
        settled()
        assert edgecache.cache_info(model).hits == hits


@pytest.mark.parametrize("identity", [{}, {"name": "tower", "version": 1}])
def test_untraced_write_replaces_the_pack(identity, packs):
    plain, model = tower(), native(tower(), **identity)
    model(ONE)
    model(OTHER)
    assert packs.call_count == 1
    for each in (plain, model):
        part(each, "fc1").weight.data.neg_()
    assert_native(model(PIXELS[2:])[0], plain(PIXELS[2:])[0])


def test_pack_is_discarded_if_weights_change_meanwhile(packs, tmp_path):
    def pack_then_train(found):
        blocks = pack_tower(found)
        for each in (plain, model):
            part(each, "fc1").weight.neg_()
        return blocks

    plain, model, packs.side_effect = tower(), native(tower()), pack_then_train
    assert torch.equal(model(ONE)[0], plain(ONE)[0])
    assert not list(tmp_path.rglob("*.vit"))


def run_new_program(edit=lambda model: None):
    """Return the features of a newly loaded tower, which no node has cached."""
    edit(model := tower())
    return native(model, FakeClient())(ONE)[0]


def negate(model):
    part(model, "fc1").weight.data.neg_()


def test_later_program_maps_a_private_file_unless_the_weights_differ(packs, tmp_path):
    first = run_new_program()
    assert torch.equal(run_new_program(), first)
    (file,) = tmp_path.rglob("*.vit")
    assert (packs.call_count, file.stat().st_mode & 0o777, file.parent.stat().st_mode & 0o777) == (1, 0o600, 0o700)
    assert not torch.equal(run_new_program(negate), first)
    assert packs.call_count == 2


@pytest.mark.parametrize("fault", ["flipped bit", "truncated", "shared directory", "full disk", "too large"])
def test_unusable_file_costs_only_time(fault, packs, tmp_path, monkeypatch, caplog):
    first = run_new_program()
    (file,) = tmp_path.rglob("*.vit")
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.unlink()  # The first program still has it mapped.
    if fault in ("flipped bit", "truncated"):
        file.write_bytes(content[:100] if fault == "truncated" else content)
    elif fault == "shared directory":
        file.parent.chmod(0o777)
    elif fault == "full disk":
        monkeypatch.setattr(os, "fsync", mock.Mock(side_effect=OSError(errno.ENOSPC, "full")))
    else:
        monkeypatch.setattr(tower_files, "BYTES_MAX", 100)
    assert torch.equal(run_new_program(), first)
    assert (packs.call_count, caplog.text) == (2, "")
    assert list(file.parent.iterdir()) == ([file] if fault in ("flipped bit", "truncated") else [])


def test_least_recently_used_file_makes_room(packs, tmp_path, monkeypatch):
    run_new_program()
    (first,) = tmp_path.rglob("*.vit")
    monkeypatch.setattr(tower_files, "BYTES_MAX", int(2.5 * first.stat().st_size))
    run_new_program(negate)
    (second,) = set(tmp_path.rglob("*.vit")) - {first}
    for age, file in enumerate((first, second)):
        os.utime(file, (age, age))
    run_new_program()
    run_new_program(lambda model: part(model, "fc2").weight.data.neg_())
    assert (first.exists(), second.exists(), len(list(first.parent.iterdir()))) == (True, False, 2)


def test_active_lora_adapters_are_packed():
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(target_modules=["q_proj", "fc2"], init_lora_weights=False)
    model = peft.get_peft_model(tower(), config).eval()
    expected = model(ONE)[0]
    assert_native(native(model)(ONE)[0], expected)
    with model.disable_adapter():
        assert_native(model(ONE)[0], tower()(ONE)[0])
    model.merge_adapter()
    assert_native(model(ONE)[0], expected)


@pytest.mark.parametrize("has_adapters", [False, True])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_tower_keeps_its_dtype_and_accuracy(dtype, has_adapters, caplog):
    model = tower().to(dtype)
    if has_adapters:
        peft = pytest.importorskip("peft")
        config = peft.LoraConfig(target_modules=["q_proj", "fc2"], init_lora_weights=False)
        model = peft.get_peft_model(model, config).eval()
    weights = copy.deepcopy(model.state_dict())
    exact, in_torch = copy.deepcopy(model).float()(PIXELS)[0], model(PIXELS)[0]
    with torch.inference_mode():
        actual = native(model)(PIXELS)[0]
        assert torch.equal(model(ONE)[0], actual[:1])
    info = edgecache.cache_info(model)
    assert (actual.dtype, info.native_misses, info.hits, caplog.messages) == (dtype, 3, 1, [])
    assert torch.dist(actual, exact) < torch.dist(in_torch, exact)
    torch.testing.assert_close(model.state_dict(), weights, rtol=0, atol=0)


def test_only_one_block_is_in_float32_at_a_time(monkeypatch):
    model, copies, counts = tower().bfloat16(), weakref.WeakSet(), []

    def convert(block):
        copies.add(block)
        counts.append(len(copies))
        return nn.Module.float(block)

    block_type = type(part(model, "layers.0"))
    native(model)(ONE)  # This adds the wrappers, which refer back to their blocks.
    monkeypatch.setattr(block_type, "float", convert)
    pack_tower(*native_runtime.find_towers(model))
    assert counts == [1, 1]


def test_bits_do_not_depend_on_batch_threads_or_node(packs):
    client = FakeClient()
    client.fails_after = 0
    model = native(tower(), client)
    model(ONE)
    with ThreadPoolExecutor(3) as pool:
        alone = torch.cat([output[0] for output in pool.map(torch.no_grad()(model.forward), PIXELS.split(1))])
    torch.set_num_threads(2)
    assert torch.equal(model(PIXELS)[0], alone)
    assert_native(alone, tower()(PIXELS)[0])
    assert packs.call_count == 1


def test_copies_stay_native_and_use_their_own_weights():
    plain, model = tower(), native(tower())
    model(ONE)
    settled()
    part(plain, "fc1").weight.neg_()
    for duplicate in (pickle.loads(pickle.dumps(model)), copy.deepcopy(model)):  # noqa: S301
        part(duplicate, "fc1").weight.neg_()
        assert_native(duplicate(ONE)[0], plain(ONE)[0])


class Clamp(nn.Module):
    def forward(self, values):
        return nn.functional.gelu(values).clamp(max=100)  # No test image would reveal this.


CHANGES = {
    'dtype="float32"': lambda model: model.double(),
    "Clamp runs code": lambda model: setattr(part(model, "mlp"), "activation_fn", Clamp()),
    "cosine with torch": lambda model: setattr(part(model, "mlp"), "activation_fn", nn.Tanh()),
    "does not account for": lambda model: part(model, "mlp").register_buffer("gate", torch.ones(1)),
}


@pytest.mark.parametrize("reason", CHANGES)
def test_unsupported_tower_warns_once_and_shares_the_entries_of_torch(reason, packs, caplog):
    plain, model, client = tower(), tower(), FakeClient()
    for each in (plain, model):
        CHANGES[reason](each)
        each.eval()
    native(model, client)
    for pixels in (ONE, OTHER):
        assert torch.equal(model(pixels)[0], plain(pixels)[0])
    settled()
    assert [reason in message for message in caplog.messages] == [True]
    assert packs.call_count <= 1
    edgecache.cached(plain, client=client)(ONE)
    assert (edgecache.cache_info(plain).hits, len(client.stored)) == (1, 2)


def test_padded_tile_takes_its_whole_call_to_torch(caplog):
    model = tiny("idefics3", dtype=torch.float32)
    whole = model_inputs(model, [SyntheticImage(1)])
    padded = copy.deepcopy(whole)
    padded["pixel_attention_mask"][0, -1, SIDE // 2 :] = False
    expected = model(**whole).logits, model(**padded).logits
    native(model)
    for _ in range(2):
        assert_native(model(**whole).logits, expected[0])
        settled()
        assert torch.equal(model(**padded).logits, expected[1])
        settled()
    assert ["padded" in message for message in caplog.messages] == [True]
    info = edgecache.cache_info(model)
    assert (info.hits, info.misses, info.native_misses) == (6, 6, 3)


def test_unsupported_calls_run_in_torch(monkeypatch, packs, caplog):
    model = native(tower(attn_implementation="eager"))
    assert len(model(ONE, output_attentions=True).attentions) == 2
    assert model(ONE * torch.nan)[0].isnan().all()
    model(ONE, unknown_option=1)
    with torch.autocast("cpu"):
        model(ONE)
    with torch.enable_grad():
        assert model(ONE)[0].requires_grad
    with part(model, "fc1").register_forward_hook(lambda *_: None):
        model(ONE)
    monkeypatch.setattr(native_runtime, "TOKENS_MAX", 4)
    model(ONE)
    monkeypatch.setattr(native_runtime, "is_accelerated", lambda: False)
    model(ONE)
    reasons = "output_attentions", "finite", "unknown_option", "autocast", "gradients", "hook", "4 tokens", "kernel"
    for reason, message in zip(reasons, caplog.messages, strict=True):
        assert reason in message
    model.to("meta")(ONE.to("meta"))
    assert "not on the CPU" in caplog.text
    assert not packs.called


def test_other_architecture_runs_in_torch(caplog):
    model = nn.Conv2d(3, 2, 3).eval()
    expected = model(ONE)
    assert torch.equal(native(model)(ONE), expected)
    assert ["no CLIP, SigLIP" in message for message in caplog.messages] == [True]


@pytest.mark.parametrize(("outer", "inner"), [("torch", "native"), ("native", "torch")])
def test_native_results_never_reach_the_cache_of_a_part_or_a_parent(outer, inner, caplog):
    model = t.ViTForImageClassification(t.ViTConfig(**VISION_CONFIG)).eval()
    expected = model(ONE).logits
    edgecache.cached(model, client=FakeClient(), runtime=outer)
    edgecache.cached(model.vit, client=FakeClient(), runtime=inner)
    assert torch.equal(model(ONE).logits, expected)
    assert "cached separately" in caplog.text


def test_function_keys_cover_the_runtime_of_a_model_argument():
    embed = edgecache.cached(lambda model, pixels: model(pixels)[0], name="embed", version=1, client=FakeClient())
    expected = embed(tower(), ONE)
    settled()
    assert_native(embed(native(tower()), ONE), expected)
    assert embed.cache_info().misses == 2


def test_runtime_is_validated():
    with pytest.raises(edgecache.InvalidValue, match='expected "torch" or "native"'):
        edgecache.cached(nn.Identity(), runtime="onnx")
    with pytest.raises(edgecache.InvalidValue, match="is for torch modules"):
        edgecache.cached(runtime="native", name="abs", version=1)(abs)


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "name",
    [
        "facebook/dinov2-small",
        "google/siglip-base-patch16-224",
        "google/siglip2-base-patch16-224",
        "google/vit-base-patch16-224",
    ],
)
def test_real_tower_keeps_every_token_of_photographs(name, caplog):
    model = t.AutoModel.from_pretrained(name, dtype="float32")
    vision = getattr(model, "vision_model", model)
    photos = [Image.open(path).convert("RGB") for path in sorted(PHOTOS.glob("*g"))]
    pixels = t.AutoImageProcessor.from_pretrained(name)(photos, return_tensors="pt").pixel_values
    expected = vision(pixels)[0]
    native(model)
    cosine = compute_worst_cosine(vision(pixels)[0].numpy(), expected.numpy())
    print(f"{name}: the worst token's cosine is {cosine:.6f}")
    assert "native runtime" not in caplog.text
    assert cosine > 0.999
    assert edgecache.cache_info(model).misses == len(photos)  # They were found to be independent.

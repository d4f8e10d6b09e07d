"""Every change to a torch model that a function reads is seen by its next call, and by no other."""

import gc
import sys
import weakref

import pytest
import torch
from edgecache.integrations.plain_functions import model_layers
from edgecache.integrations.plain_functions.access_paths import list_fixed_arguments

from tests.integrations.fake_client import FakeClient

from .programs import check_change, load, run

MODEL = """
import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_hook
torch.manual_seed(0)
layers = nn.Conv1d(1, 1, 2, padding=1), nn.BatchNorm1d(1), nn.LeakyReLU(), nn.Unflatten(2, [1, 4])
model = nn.Sequential(nn.Sequential(*layers)).eval().requires_grad_(False)
conv, norm, relu, unflatten = layers
embed = cached(lambda x: model(torch.tensor([[[x, -9.0, 9.0]]])).tolist())
"""
CHANGES = {
    "number": "relu.negative_slope = 0.5",
    "tuple": "conv.dilation, conv.padding = (3,), (2,)",
    "item of a list": "unflatten.unflattened_size.reverse()",
    "uncounted write": "conv.weight.data += 1",
    "write through NumPy": "conv.weight.numpy()[:] = 1",
    "new parameter": "conv.weight = nn.Parameter(torch.ones(1, 1, 2), requires_grad=False)",
    "removed parameter": "conv.bias = None",
    "new buffer": "norm.running_mean = torch.ones(1)",
    "new layer": "model[0][2] = nn.Tanh()",
    "added layer": "model.append(nn.Tanh())",
    "class": "relu.__class__ = nn.Tanh",
    "all attributes": "relu.__dict__ = vars(relu) | {'negative_slope': 0.5}",
    "hook": "relu.register_forward_hook(lambda *args: -args[2])",
    "global hook": "handle = register_module_forward_hook(lambda *args: args[2] + 1)",
    "layer's method": "conv._conv_forward = lambda x, *_: torch.ones(1, 1, 4)",
    "class's method": "nn.Conv1d._conv_forward = lambda self, x, *_: torch.ones(1, 1, 4)",
    "decorated method": "nn.LeakyReLU.forward = torch.no_grad()(lambda self, x: -x)",
    "partial method": "nn.LeakyReLU.forward = functools.partialmethod(lambda self, x, by: x * by, by=2)",
    "function": "nn.functional.leaky_relu = lambda x, *_: -x",
}


@pytest.fixture
def restore_torch(monkeypatch):
    def restore():
        monkeypatch.undo()
        torch.nn.modules.module._global_forward_hooks.clear()

    def protect():
        restore()
        for owner, name in (torch.nn.Conv1d, "_conv_forward"), (torch.nn.LeakyReLU, "forward"):
            monkeypatch.setattr(owner, name, getattr(owner, name))
        monkeypatch.setattr(torch.nn.functional, "leaky_relu", torch.nn.functional.leaky_relu)

    yield protect
    restore()


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_change_is_seen_and_shared(change, restore_torch):
    check_change(MODEL, change, before_start=restore_torch)


def test_unchanged_model_is_taken_apart_once(monkeypatch):
    embed, taken = load(MODEL, 0, FakeClient()), []
    create = model_layers.ModelParts.__init__
    monkeypatch.setattr(model_layers.ModelParts, "__init__", lambda *args: taken.append(create(*args)))
    monkeypatch.setattr(gc, "callbacks", [])
    gc.disable()
    try:
        for x in 1, 2, 1, 2:
            embed(x)
    finally:
        gc.enable()
    assert (len(taken), embed.cache_info().hits) == (1, 2)


@pytest.mark.parametrize("has_cycle", [False, True])
def test_deleted_model_is_freed(has_cycle):
    embed = load(MODEL + "model[0].owners = [model]" * has_cycle, 0, FakeClient())
    embed(1)
    weights = weakref.ref(sys.modules["own_program"].conv.weight)
    run("del model, layers, conv, norm, relu, unflatten")
    if has_cycle:
        gc.collect()
    assert weights() is None


def test_weights_that_a_call_changes_are_not_stored():
    source = MODEL + "@cached\ndef embed(x):\n    conv.bias.add_(x)\n    return conv.bias.item()"
    embed = load(source, 0, client := FakeClient())
    embed(0)
    stored = len(client.stored)
    assert embed(1) != embed(1)
    assert len(client.stored) == stored
    (reason,) = embed.cache_info().bypasses
    assert reason.startswith("conv changed")


def test_warning_never_suggests_ignoring_a_model():
    source = MODEL + "@cached\ndef embed(x):\n    model.train(not model.training)\n    return len(model)"
    embed = load(source, 0, FakeClient())
    embed(1)
    (reason,) = embed.cache_info().bypasses
    assert reason.startswith("model changed")
    assert "ignore" not in reason


LOADER = """
import torch
@functools.lru_cache(SIZE)
def get_model(name, *, bias=False):
    model = torch.nn.Linear(1, 1, bias=bias).requires_grad_(False)
    model.weight.fill_(len(name))
    return "its processor", model
embed = cached(lambda x, name="a": get_model(name, bias=False)[1](torch.tensor([float(x)])).item())
"""


@pytest.mark.parametrize("size", [None, 1, 4])
def test_checkpoint_that_is_loaded_behind_lru_cache_is_seen(size):
    change = "get_model('a', bias=False)[1].load_state_dict({'weight': torch.tensor([[5.0]])})"
    check_change(f"SIZE = {size}" + LOADER, change)


@pytest.mark.parametrize("size", [None, 1, 4])
def test_loader_of_several_models_hits_after_a_restart(size):
    client = FakeClient()
    for hits in 0, 4:
        embed = load(f"SIZE = {size}" + LOADER, 0, client)
        assert [embed(x, name) for x in (1, 2) for name in ("a", "bb")] == [1, 2, 2, 4]
        assert (embed.cache_info().hits, embed.cache_info().bypasses) == (hits, {})


CLIP = """
import torch, transformers
torch.manual_seed(0)
tower = dict(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
config = transformers.SiglipConfig(text_config=tower | dict(vocab_size=8), vision_config=tower | dict(image_size=16))
model = transformers.SiglipModel(config).eval().requires_grad_(False)
def features(x):
    return model.get_image_features(pixel_values=torch.full((1, 3, 16, 16), x / 9))
embed = cached(lambda x: getattr(each := features(x), "pooler_output", each).tolist())
"""


def test_only_the_tower_that_is_called_counts():
    pytest.importorskip("transformers")
    check_change(CLIP, "model.vision_model.post_layernorm.bias.data += 1")
    embed = load(CLIP, 0, FakeClient())
    embed(1)
    run("model.text_model.head.bias.data += 1")
    embed(1)
    assert embed.cache_info().hits == 1


ADAPTERS = """
import peft, torch
torch.manual_seed(0)
config = lambda: peft.LoraConfig(r=1, target_modules=["0"], init_lora_weights=False)
model = peft.get_peft_model(torch.nn.Sequential(torch.nn.Linear(1, 2)), config(), "day")
model.add_adapter("night", config())
model.eval()
class Guide:
    def __init__(self):
        self.model = model
    @torch.no_grad()
    def embed(self, x):
        return self.model(torch.tensor([float(x)])).tolist()
embed = cached(Guide().embed if IS_BOUND else torch.no_grad()(lambda x: model(torch.tensor([float(x)])).tolist()))
"""


@pytest.mark.parametrize("is_bound", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        "model.set_adapter('night')",
        "model.base_model.model[0].set_adapter('night')",
        "model.base_model.disable_adapter_layers()",
    ],
)
def test_switched_adapter_is_seen(change, is_bound):
    pytest.importorskip("peft", reason="`make test-libraries` runs this")
    check_change(f"IS_BOUND = {is_bound}" + ADAPTERS, change)


def test_private_attribute_of_a_library_counts_if_forward_only_reads_it(tmp_path, monkeypatch):
    (packages := tmp_path / "site-packages").mkdir()
    (packages / "switches.py").write_text(
        "import torch\n"
        "class Scale(torch.nn.Module):\n"
        "    def forward(self, x):\n"
        "        self._last = x\n"
        "        return self._last * self._factor\n"
    )
    monkeypatch.syspath_prepend(packages)
    source = """
        import switches, torch
        model = torch.nn.Sequential(switches.Scale())
        model[0]._factor = 2
        embed = cached(lambda x: model(x))"""
    check_change(source, "model[0]._factor = 3")


def test_model_that_is_called_at_once_counts_alone():
    source = f"""SIZE = 4{LOADER}
get = functools.cache(lambda name: get_model(name)[1])
embed = cached(lambda x: get("a")(torch.tensor([float(x)])).item())"""
    code = load(source, 0).__code__
    assert [[each.argument for each in call] for call in list_fixed_arguments(code, "get")] == [["a"]]


@pytest.mark.parametrize("call", ["get_model('a')", "get_model(NAME)", "get_model(name=NAME)", "get_model(str(NAME))"])
def test_only_the_models_that_the_code_can_load_count(call):
    source = f"SIZE, NAME = 4, 'a'{LOADER}embed = cached(lambda x: x * {call}[1].weight.item())"
    check_change(source, f"{call}[1].weight.fill_(5)")
    embed = load(source, 0, FakeClient())
    embed(1)
    run("get_model('text')")
    embed(1)
    assert embed.cache_info().hits == ("str" not in call)


def test_loader_in_a_closure_counts_like_a_global():
    source = f"SIZE = 4{LOADER}embed = cached((lambda get: lambda x: x * get('a')[1].weight.item())(get_model))"
    check_change(source, "get_model('a')[1].weight.fill_(5)")
    embed = load(source, 0, FakeClient())
    embed(1)
    run("get_model('text')")
    assert embed.is_cached(1)

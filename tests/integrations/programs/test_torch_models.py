"""Whatever a program does with a model that `edgecache run` has cached, it gets the model's own results."""

import copy
import functools
import gc
import io
import pickle
import time
import weakref

import edgecache
import pytest
import torch
import transformers
from edgecache.integrations.programs.tally import Tally, list_uncalled_models, read_total
from edgecache.integrations.programs.torch_models import cache_model, cache_outermost_model
from edgecache.integrations.statistics import WINDOW
from edgecache.integrations.torch_modules import call
from edgecache.integrations.torch_modules.cached_method import find_cached_methods

from tests.integrations.fake_client import FakeClient, settled
from tests.system.nodes import Nodes

PIXELS = torch.linspace(-1, 1, 3 * 16 * 16).view(1, 3, 16, 16)


@pytest.fixture(scope="module", autouse=True)
def _node(tmp_path_factory):
    nodes = Nodes(tmp_path_factory.mktemp("nodes"), is_forked=True)
    with pytest.MonkeyPatch.context() as patch, torch.no_grad():
        patch.setenv("EDGECACHE_URL", nodes.start("--no-encoder", "--no-mdns").url)
        yield
    nodes.kill_all()


@pytest.fixture
def load(tmp_path):
    """Return a function that creates a cached model that has run once, and an uncached twin."""

    def load(runtime="torch"):
        config = transformers.ViTConfig(
            hidden_size=64, intermediate_size=64, num_hidden_layers=1, num_attention_heads=1, image_size=16
        )
        model = transformers.ViTForImageClassification(config).eval()
        plain = copy.deepcopy(model)
        cache_model(model, str(tmp_path), runtime)
        model(PIXELS)
        settled()
        return model, plain

    return load


class UnpicklerWithoutEdgecache(pickle.Unpickler):
    def find_class(self, module, name):
        assert not module.startswith("edgecache")
        return super().find_class(module, name)


def agree(model, plain, pixels=PIXELS):
    return torch.equal(model(pixels).logits, plain(pixels).logits)


@pytest.mark.slow
@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, lambda model: model._replicate_for_data_parallel()])
def test_copy_runs_its_own_weights_and_the_original_stays_cached(load, duplicate, tmp_path):
    model, plain = load()
    twin = duplicate(model)
    twin._modules = twin._modules | {"classifier": torch.nn.Identity()}
    assert torch.equal(twin(PIXELS).logits, plain.vit(PIXELS).last_hidden_state[:, 0])
    assert agree(model, plain)
    assert read_total(tmp_path).hits == 1


def clone_with_zeros(layer):
    twin = object.__new__(type(layer))
    weights = {name: torch.zeros_like(weight) for name, weight in layer.named_parameters(recurse=False)}
    children = {name: clone_with_zeros(child) for name, child in layer.named_children()}
    vars(twin).update(vars(layer), _parameters=weights, _modules=children)
    return twin


def test_clone_of_a_layer_that_has_run_natively_uses_its_own_weights(load):
    model, _ = load("native")
    assert not clone_with_zeros(model.vit.embeddings.patch_embeddings)(PIXELS).any()


class Negating(transformers.ViTForImageClassification):
    def __init__(self, model):
        self.__dict__.update(model.__dict__)

    def forward(self, pixels):
        return super().forward(-pixels)


def with_hook(module):
    module.register_forward_hook(lambda *_: None)
    return module


@pytest.mark.parametrize("prepare", [lambda wrapper: wrapper, with_hook, copy.copy, copy.deepcopy])
def test_wrapper_that_copies_the_attributes_runs_its_own_forward(load, prepare):
    model, plain = load()
    assert agree(prepare(Negating(model)), Negating(plain))
    assert agree(model, plain)
    assert model.forward in find_cached_methods(model)


@pytest.mark.parametrize("create", [lambda _: torch.nn.Identity(), lambda model: copy.copy(Negating(model))])
def test_assigned_forward_still_runs_the_model_that_it_came_from(load, create, tmp_path):
    model, plain = load()
    borrower = create(model)
    borrower.forward = model.forward
    assert agree(borrower, plain)
    assert read_total(tmp_path).hits == 1


def test_converted_model_gets_its_own_entries(load, tmp_path):
    model, plain = load()
    for _ in range(2):
        assert agree(torch.nn.DataParallel(model.bfloat16()), plain.bfloat16())
    total = read_total(tmp_path)
    assert (total.hits, total.misses) == (1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("runtime", ["torch", "native"])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_saved_model_does_not_need_edgecache(load, runtime, is_wrapped):
    model, plain = load(runtime)
    if is_wrapped:  # As accelerate does.
        model._old_forward = model.forward
        model.forward = functools.update_wrapper(functools.partial(model.forward), model.forward)
    assert agree(UnpicklerWithoutEdgecache(io.BytesIO(pickle.dumps(model))).load(), plain)
    assert agree(copy.deepcopy(model), plain)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["", "vit", "classifier"])
def test_programs_own_call_of_cached_takes_over(load, path, tmp_path):
    (model, plain), (other, _) = load(), load()
    part = edgecache.cached(model.get_submodule(path), client=FakeClient())
    assert agree(model, plain)
    assert agree(copy.deepcopy(model), plain)
    assert edgecache.cache_info(part).hits == 1
    other(PIXELS)
    total = read_total(tmp_path)
    assert (total.hits, total.misses, total.bypasses) == (1, 2, {})
    assert total.notes == ["the program caches ViTForImageClassification itself, which is not counted here"]


@pytest.mark.filterwarnings("ignore")
def test_tracing_has_no_effect_on_the_cache(load, tmp_path):
    model, plain = load()
    before = read_total(tmp_path)
    traced = torch.jit.trace(model, PIXELS, strict=False, check_trace=False)
    assert torch.equal(traced(-PIXELS)["logits"], plain(-PIXELS).logits)
    assert read_total(tmp_path) == before


@pytest.mark.filterwarnings("ignore")
def test_layer_can_be_scripted(load):
    model, plain = load()
    layer = model.vit.embeddings.patch_embeddings.projection
    assert torch.equal(torch.jit.script(layer)(PIXELS), layer(PIXELS))
    assert agree(model, plain)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("runtime", ["torch", "native"])
def test_layer_of_a_deleted_model_can_be_scripted(load, runtime):
    layer = load(runtime)[0].vit.embeddings.patch_embeddings.projection
    gc.collect()
    assert not layer._forward_pre_hooks
    assert torch.equal(torch.jit.script(layer)(PIXELS), layer(PIXELS))


@pytest.mark.parametrize("is_automatic", [False, True])
def test_part_of_a_cached_model_is_not_cached_separately(load, is_automatic, tmp_path):
    model, plain = load()
    if not is_automatic:
        model = copy.deepcopy(edgecache.cached(plain, client=FakeClient()))
    methods = find_cached_methods(model)
    cache_outermost_model(model.vit.embeddings, str(tmp_path), "torch")
    assert find_cached_methods(model) == methods


def test_model_whose_layers_alone_were_called_is_listed_beside_one_that_was_cached(load, tmp_path):
    model = load()[1].vit
    cache_model(model, str(tmp_path), "torch")
    model.embeddings(PIXELS)
    assert list_uncalled_models(tmp_path) == ["ViTModel"]
    model(PIXELS)
    assert not list_uncalled_models(tmp_path)


def test_explanation_of_a_miss_does_not_refer_to_cached(load, caplog):
    load()
    call._own_versions.clear()
    load()
    assert "not shared because of a difference" in caplog.text
    assert "cached()" not in caplog.text


def test_deleted_model_is_freed_and_still_counted(load, tmp_path):
    weight = weakref.ref(next(load()[0].parameters()))
    gc.collect()
    assert weight() is None
    assert read_total(tmp_path).misses == 1


def test_one_delay_of_many_concurrent_calls_does_not_stop_caching(load, tmp_path):
    model, plain = load()
    break_even = find_cached_methods(model)[0].cache.create_break_even()
    for _ in range(2 * WINDOW):
        break_even.record_lookup(1, 60.0)
        break_even.record_compute(1, 1.0)
    assert agree(model, plain)
    assert read_total(tmp_path).hits == 1


def test_caching_stops_when_lookups_lose_even_for_the_largest_inputs(load, tmp_path):
    model, plain = load()
    break_even = find_cached_methods(model)[0].cache.create_break_even()
    for size, compute_s in ((1000, 1.0), (10, 1e-5), (100_000, 1e-5)):
        assert not read_total(tmp_path).notes
        break_even.record_compute(size, compute_s)
        for _ in range(WINDOW):
            time.sleep(0.001)
            break_even.record_lookup(size, 0.0005)
    assert agree(model, plain)
    total = read_total(tmp_path)
    note = "stopped caching ViTForImageClassification, which is faster than a lookup"
    assert total == Tally(models=1, misses=1, saved_s=total.saved_s, notes=[note])


def test_swin_bypasses_its_first_call_without_blaming_another_device(tmp_path, caplog):
    config = transformers.SwinConfig(image_size=16, embed_dim=8, depths=[2], num_heads=[1], window_size=4)
    unused = transformers.SwinModel(config).eval()
    for _ in range(2):
        call._own_versions.clear()
        model = copy.deepcopy(unused)
        cache_model(model, str(tmp_path), "torch")
        model(PIXELS)
        model(PIXELS)
        settled()
    total = read_total(tmp_path)
    assert (total.hits, total.bypasses) == (1, {"the model changed its own state during the call": 2})
    assert "Another device" not in caplog.text

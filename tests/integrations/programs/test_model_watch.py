"""A found encoder is cached only while it is unquantized, and the program neither trains it nor keeps changing it."""

import copy
import zlib

import pytest
import torch
from edgecache.integrations.programs import model_watch
from edgecache.integrations.programs.model_watch import CHANGES_MAX, WRITES_MAX
from edgecache.integrations.programs.tally import read_total
from edgecache.integrations.programs.torch_models import cache_found_encoders, record_load
from edgecache.integrations.torch_modules.cached_method import find_cached_methods
from torch import nn
from torch.nn.utils import prune

from tests.integrations.programs.helpers import Encoder, find, node  # noqa: F401
from tests.integrations.torch_modules.helpers import images, inference  # noqa: F401

PIXELS = images(1)


@pytest.fixture
def model(request, tmp_path):
    torch.manual_seed(zlib.crc32(request.node.name.encode()))  # The tests share a node, but no entries.
    return find(Encoder(nn.Linear(4, 4)), tmp_path)


@torch.enable_grad()
def train(model, pixels=PIXELS, **options):
    optimizer = torch.optim.AdamW(model.parameters(), **options)
    model(pixels).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def load(module, state):
    module.load_state_dict(state)
    record_load(module)


def assert_stopped(model, directory, reason, misses=0):
    assert torch.equal(model(PIXELS), copy.deepcopy(model)(PIXELS))
    cache_found_encoders(model, str(directory))
    assert not find_cached_methods(model)
    total = read_total(directory)
    assert (total.notes, total.misses) == ([f"stopped caching Encoder, which {reason}"], misses)


@pytest.mark.parametrize("options", [{}, {"fused": True}, {"foreach": True}])
@pytest.mark.parametrize("is_found_later", [False, True])
def test_one_step_of_an_optimizer_is_training(model, options, is_found_later, tmp_path):
    if is_found_later:
        model = copy.deepcopy(model)
    train(model, **options)
    cache_found_encoders(model, str(tmp_path))
    assert_stopped(model, tmp_path, "the program trains")
    torch.utils.swap_tensors(model.block.bias, nn.Parameter(torch.zeros(256)))  # It rejects weak references.


def test_average_whose_writes_torch_does_not_count_is_training(model, tmp_path):
    student = copy.deepcopy(model)
    train(student)
    for average, weight in zip(model.parameters(), student.parameters(), strict=True):
        average.data.lerp_(weight, 0.1)
    assert_stopped(model, tmp_path, "the program trains")


def test_average_that_is_found_after_its_updates_is_training(model, tmp_path):
    average = torch.optim.swa_utils.AveragedModel(model)
    for _ in range(WRITES_MAX + 1):
        average.update_parameters(model)
    cache_found_encoders(average, str(tmp_path))
    assert_stopped(average, tmp_path, "the program trains")


def test_average_that_is_loaded_after_each_step_keeps_changing(model, tmp_path):
    student = copy.deepcopy(model)
    for _ in range(CHANGES_MAX + 1):
        train(student)
        load(model, student.state_dict())
    assert_stopped(model, tmp_path, "the program keeps changing")


@pytest.mark.slow
def test_checkpoints_are_cached_whatever_their_number_and_whatever_else_trains(model, tmp_path):
    for _ in range(WRITES_MAX + 1):
        load(model, model.state_dict())
    for _ in range(WRITES_MAX + 1):
        load(model, Encoder(nn.Linear(4, 4)).state_dict())
        for _ in range(2):
            train(nn.Linear(4, 1), model(PIXELS))
    total = read_total(tmp_path)
    assert (total.hits, total.notes) == (WRITES_MAX + 1, [])


def test_checkpoints_without_any_hit_are_bounded(model, tmp_path):
    for _ in range(model_watch.CHECKPOINTS_MAX + 1):
        assert not read_total(tmp_path).notes
        load(model.after, nn.Linear(4, 4).state_dict())
        model(PIXELS)
    assert_stopped(model, tmp_path, "the program keeps changing", misses=3)


def test_frozen_backbone_hits_although_it_changes_mode_at_every_step_and_is_converted(model, tmp_path):
    model.stem[1] = nn.Identity()
    whole = nn.Sequential(model.requires_grad_(False), nn.Linear(4, 1))
    for seed in 2 * [*range(6)]:
        train(whole.train(), images(seed), fused=True)
        whole.eval()(images(seed))
    train(whole)
    for _ in range(2):
        model.bfloat16()(PIXELS.bfloat16())
    total = read_total(tmp_path)
    assert (total.hits, total.notes) == (14, [])


CHANGES = {
    "attribute": lambda model, number: setattr(model, "number", number),
    "weight": lambda model, _: model.block.weight.data.mul_(0.9),
    "buffer": lambda model, _: model.stem[1].running_mean.add_(1),
    "pruned": lambda model, _: prune.l1_unstructured(model.block, "weight", 0.1),
}


@pytest.mark.parametrize("how", CHANGES)
def test_model_that_changes_at_every_call_without_a_hit_is_given_up(model, how, tmp_path):
    model(images(99))
    for number in range(CHANGES_MAX + 1):
        assert not read_total(tmp_path).notes
        CHANGES[how](model, number)
        model(images(number))
    assert not find_cached_methods(model)
    assert read_total(tmp_path).notes == ["stopped caching Encoder, which the program keeps changing"]


def call_with_hook(model, _number):
    activations = []
    with model.block.register_forward_hook(lambda *arguments: activations.append(arguments[2])):
        model(PIXELS)
    assert len(activations) == 1


RETURNS = {
    "equal option": lambda model, _: setattr(model, "size", tuple(PIXELS.shape)),
    "two options": lambda model, number: setattr(model, "option", [number // 4 % 2]),
    "temporary hook": call_with_hook,
    "saliency map": torch.enable_grad()(call_with_hook),
}


@pytest.mark.slow
@pytest.mark.parametrize("how", RETURNS)
def test_model_that_returns_to_its_recent_states_keeps_hitting(model, how, tmp_path):
    plain = copy.deepcopy(model)
    for number in 2 * [*range(24)]:
        RETURNS[how](model, number)
        assert torch.equal(model(images(number)), plain(images(number)))
    total = read_total(tmp_path)
    assert (total.hits, total.notes) == (24, [])


def test_pruned_model_hits_although_each_call_recomputes_its_weight(model, tmp_path):
    plain = copy.deepcopy(model)
    for each in model, plain:
        prune.l1_unstructured(each.block, "weight", 0.5)
    for number in 2 * [*range(6)]:
        assert torch.equal(model(images(number)), plain(images(number)))
    assert read_total(tmp_path).hits == 6


@pytest.mark.parametrize("returns_to_first", [False, True])
def test_return_to_a_state_forgives_no_earlier_change(model, returns_to_first, tmp_path):
    for state in range(500):
        for option in state, 0 if returns_to_first else state:
            model.option = [option]
            model(torch.rand_like(PIXELS))
    assert_stopped(model, tmp_path, "the program keeps changing", misses=2 * (CHANGES_MAX + 1))


@pytest.mark.slow
def test_return_to_a_forgotten_state_is_a_change(model, tmp_path):
    for model.option in range(model_watch.RECENT_STATES_MAX + 1):
        model(PIXELS)
        model(PIXELS)
    for model.option in range(CHANGES_MAX + 1):
        assert find_cached_methods(model)
        model(images(2))
    assert not find_cached_methods(model)


class Integrator(nn.Module):
    def forward(self, features):
        self.total = self.total + features
        return self.total


def test_return_to_a_state_that_no_call_survives_is_a_change(tmp_path):
    model = find(Encoder(Integrator()), tmp_path)
    for _ in range(CHANGES_MAX + 2):
        model.after.total = 0
        model(PIXELS)
    assert read_total(tmp_path).notes == ["stopped caching Encoder, which the program keeps changing"]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("calls", [0, 1])
def test_quantized_model_is_not_cached(model, calls, tmp_path):
    for _ in range(calls):
        model(PIXELS)
    torch.ao.quantization.quantize_dynamic(model, {nn.Linear}, inplace=True)
    assert_stopped(model, tmp_path, "is quantized", misses=calls)


@pytest.mark.filterwarnings("ignore")
def test_summary_names_a_model_whose_first_layer_is_quantized(tmp_path):
    layers = torch.ao.nn.quantized
    model = nn.Sequential(layers.Quantize(0.1, 0, torch.quint8), layers.Conv2d(3, 4, 7), layers.DeQuantize())
    cache_found_encoders(model, str(tmp_path))
    model(PIXELS)
    assert read_total(tmp_path).notes == ["stopped caching Sequential, which is quantized"]

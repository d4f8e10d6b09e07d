"""Under `edgecache run`, a program reads the same fields of a VLM's image outputs as without it."""

import copy
import functools
import gc
import pickle

import pytest
import torch
from edgecache.client.integrations.model_cache import ModelCache
from edgecache.client.integrations.torch_modules import cached_method
from edgecache.client.integrations.torch_modules.methods import cache_module
from edgecache.client.integrations.torch_modules.omitted_fields import FieldUnavailable
from torch.utils._pytree import tree_map

from tests.client.integrations.fake_client import FakeClient, settled
from tests.client.integrations.tiny_vlms import SyntheticImage, list_kinds, model_inputs, tiny
from tests.client.integrations.torch_modules.helpers import inference  # noqa: F401
from tests.client.integrations.torch_modules.layer_calls import layer_calls


class Program:
    """Has called its model once, so that the next call hits."""

    def __init__(self, kind="llava"):
        self.model = tiny(kind, dtype=torch.float32)
        self.inputs = model_inputs(self.model, [SyntheticImage(1)])
        self.expected = self.call()
        cache = ModelCache(FakeClient(), exact=True)
        cache.is_automatic = True
        cache_module(self.model, cache)
        self.missed = self.call()
        settled()

    def call(self):
        return self.model(**self.inputs).image_outputs

    def watch_tower(self):
        return layer_calls(next(part for name, part in self.model.model.named_children() if name.startswith("vis")))


def reload(output):
    return pickle.loads(pickle.dumps(output))  # noqa: S301


def assert_same(actual, expected):
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


# test_cached.py runs the other kinds. The outputs of Qwen3-VL have an additional field.
@pytest.mark.parametrize(
    "kind", list_kinds("internvl", "llava", "paligemma", "qwen2_5_vl", "qwen2_vl", "qwen3_vl", "smolvlm")
)
def test_miss_has_every_field_and_a_hit_computes_them_only_when_they_are_read(kind):
    program = Program(kind)
    assert type(program.missed) is type(program.expected)
    assert_same(program.missed, program.expected)
    generate = functools.partial(program.model.generate, **program.inputs, max_new_tokens=2, num_beams=2)
    answer = generate()
    with program.watch_tower() as calls:
        assert torch.equal(generate(), answer)
        hit = program.call()
        assert not calls
        for name in "last_hidden_state", "hidden_states", "attentions":
            assert_same(getattr(hit, name), getattr(program.expected, name))
    assert (len(calls), list(hit)) == (1, list(program.expected))


def test_every_way_to_read_a_field_gives_its_value():
    program = Program()
    ways = [
        lambda output: output["hidden_states"],
        lambda output: output.get("last_hidden_state"),
        lambda output: output[0],
        lambda output: output.to_tuple()[0],
        lambda output: "hidden_states" in output,
        lambda output: copy.copy(output).last_hidden_state,
        lambda output: copy.deepcopy(output).last_hidden_state,
        lambda output: reload(output).last_hidden_state,
    ]
    for read in ways:
        hit = program.call()
        assert "last_hidden_state" not in list(hit)
        assert_same(read(hit), read(program.expected))


def test_iterating_copying_and_moving_compute_nothing():
    program = Program()
    hit = program.call()
    with program.watch_tower() as calls:
        list(hit.items()), repr(hit), copy.copy(hit), copy.deepcopy(hit)
        moved = [tree_map(torch.clone, hit), type(hit)(dict(hit.items()))]  # The second is how accelerate does it.
        moved.append(reload(moved[0]))
    assert not calls
    for output in moved:
        assert isinstance(output, type(program.expected))
        assert_same(output.pooler_output, program.expected.pooler_output)
        with pytest.raises(FieldUnavailable, match="has been moved"):
            getattr(output, "last_hidden_state", None)


def test_hit_has_every_field_with_several_processes_which_may_gather_their_outputs(monkeypatch):
    monkeypatch.setattr(cached_method, "has_other_processes", lambda: True)
    program = Program()
    with program.watch_tower() as calls:
        assert_same(dict(program.call()), dict(program.expected))
    assert not calls


def test_saved_output_loads_without_edgecache():
    assert b"edgecache" not in pickle.dumps(Program().call())


def test_field_is_computed_with_the_modes_of_its_call():
    with torch.inference_mode(), torch.autocast("cpu"):
        program = Program()
        hit = program.call()
    with torch.enable_grad():
        assert_same(hit.last_hidden_state, program.expected.last_hidden_state)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda program: next(program.model.model.vision_tower.parameters()).data.mul_(2), "model has changed"),
        (lambda program: program.inputs["pixel_values"].zero_(), "inputs have been modified"),
        (lambda program: (delattr(program, "model"), gc.collect()), "model has been deleted"),
    ],
)
def test_field_that_would_now_be_different_is_an_error(change, cause):
    program = Program()
    hit = program.call()
    change(program)
    with pytest.raises(FieldUnavailable, match=cause):
        _ = hit.last_hidden_state

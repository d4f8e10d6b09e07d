"""However a program reaches the tower of a cached model, the call is cached or counted as a bypass."""

import copy

import edgecache
import pytest
import torch
from torch import nn

from tests.integrations.fake_client import FakeClient
from tests.integrations.tiny_vlms import SIDE, SyntheticImage, image_inputs, tiny

FRAME = SyntheticImage(1).pixels(1, 3, SIDE, SIDE)


@pytest.fixture(autouse=True)
def inference():
    torch.set_num_threads(1)
    with torch.no_grad():
        yield


@pytest.mark.parametrize(
    ("kind", "options"), [("smolvlm", {}), ("smolvlm", {"name": "policy", "version": 1}), ("qwen2_vl", {})]
)
def test_policy_that_calls_the_tower_is_cached(kind, options):
    policy = nn.ModuleDict({"vlm": tiny(kind, dtype=torch.float32)})
    tower = next(part for name, part in policy.vlm.model.named_children() if name.startswith("vis"))
    inputs = [FRAME] if kind == "smolvlm" else image_inputs(kind, [SyntheticImage(1)]).values()
    expected = tower(*inputs, output_hidden_states=True)
    edgecache.cached(policy, client=FakeClient(), **options)
    for _ in range(2):
        torch.testing.assert_close(tower(*inputs, output_hidden_states=True), expected, rtol=0, atol=0)
    info = edgecache.cache_info(policy)
    assert (info.hits, info.misses, info.bypasses) == (1, 1, {})


class SamplingPolicy(nn.Module):
    def __init__(self):
        super().__init__()
        self.tower = tiny("llava", dtype=torch.float32).model.vision_tower
        self.expert = nn.Parameter(torch.zeros(500_000))

    def forward(self, frame):
        return self.tower(frame).pooler_output + torch.rand(1)


def test_policy_that_samples_leaves_caching_to_its_tower():
    policy = edgecache.cached(SamplingPolicy().eval(), client=FakeClient())
    assert len({float(policy(FRAME).sum()) for _ in range(5)}) == 5
    assert edgecache.cache_info(policy).hits == 1


def test_video_with_all_hidden_states_is_a_bypass(caplog):
    model = edgecache.cached(tiny("llava_onevision", dtype=torch.float32), client=FakeClient())
    for _ in range(2):
        model.model.get_video_features(FRAME[None])
    assert list(edgecache.cache_info(model).bypasses.values()) == [2]
    assert ["video" in message for message in caplog.messages] == [True]


def test_layers_that_run_outside_the_cached_methods_are_a_bypass(caplog):
    model = nn.Sequential(nn.Conv2d(3, 2, 7), nn.ReLU()).eval()
    for _ in range(2):
        edgecache.cached(model, client=FakeClient())
    model(FRAME)
    torch.fx.symbolic_trace(model)
    model[0](FRAME)
    copy.deepcopy(model)[0](FRAME)
    assert list(edgecache.cache_info(model).bypasses.values()) == [2]
    assert ["outside its cached methods" in message for message in caplog.messages] == [True]

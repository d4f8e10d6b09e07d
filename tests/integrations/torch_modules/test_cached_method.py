"""SAM 2 stores the output of its backbone, and still finds that of its whole tower."""

import copy

import edgecache
import pytest
import torch
import transformers

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.torch_modules.helpers import inference  # noqa: F401

IMAGES = torch.rand(3, 3, 128, 128, generator=torch.Generator().manual_seed(0))


@pytest.fixture(scope="module")
def plain():
    backbone = transformers.Sam2HieraDetConfig(
        hidden_size=8,
        embed_dim_per_stage=[8, 16, 32, 64],
        blocks_per_stage=[1, 1, 1, 1],
        global_attention_blocks=[],
        window_size_per_stage=[4, 4, 4, 4],
    )
    config = transformers.Sam2VisionConfig(backbone_config=backbone, backbone_channel_list=[64, 32, 16, 8])
    return transformers.Sam2VisionModel(config).eval()


def test_feature_pyramid_stores_each_stage_of_its_backbone_once(plain):
    client = FakeClient()
    model = edgecache.cached(copy.deepcopy(plain), client=client)
    for _ in range(2):
        torch.testing.assert_close(model(IMAGES[:1]), plain(IMAGES[:1]), rtol=0, atol=0)
    settled()
    [entry] = client.stored.values()
    stages = plain.backbone(IMAGES[:1]).intermediate_hidden_states
    assert entry.array.size == sum(stage.numel() for stage in stages)
    info = edgecache.cache_info(model)
    assert (info.hits, info.misses, info.bypasses) == (1, 1, {})


def test_entries_of_a_whole_feature_pyramid_still_hit_and_gain_no_others(plain):
    client = FakeClient()
    earlier = edgecache.cached(copy.deepcopy(plain), client=client)
    del earlier.backbone.forward  # The tower now stores its own output, as in 0.7.0.
    earlier(IMAGES[:2])
    settled()
    keys = set(client.stored)
    model = edgecache.cached(copy.deepcopy(plain), client=client)
    for batch in IMAGES[:1], IMAGES[:2], IMAGES[1:]:
        torch.testing.assert_close(model(batch), plain(batch))
    settled()
    info = edgecache.cache_info(model)
    assert (info.hits, info.misses) == (4, 1)
    assert [encoder for _, encoder, _ in client.stored.keys() - keys] == ["torch:Sam2HieraDetModel"]

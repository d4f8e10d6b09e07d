"""Under `edgecache run`, a frozen tower in training stores at most a quarter of the node without a repeat."""

import edgecache
import pytest
from edgecache.client.integrations.programs.automatic_cache import AutomaticCache
from edgecache.client.integrations.programs.torch_models import cache_model
from edgecache.client.integrations.torch_modules.training import FILLS_ITS_SHARE
from torch import nn

from tests.client.integrations.fake_client import settled
from tests.client.integrations.programs.helpers import CAPACITY_MIB, node  # noqa: F401
from tests.client.integrations.torch_modules.helpers import Net, images, inference  # noqa: F401

ALLOWED = CAPACITY_MIB // 4  # Each result takes 1 MiB.
PIXELS = images(*range(ALLOWED + 2))


@pytest.mark.parametrize(("is_automatic", "stored"), [(True, ALLOWED), (False, len(PIXELS))])
def test_only_an_automatic_cache_keeps_to_a_share_of_the_node_and_a_repeat_renews_it(is_automatic, stored, tmp_path):
    model = Net(after=nn.Upsample((256, 256))).requires_grad_(False).train()
    model.conv.bias.fill_(stored)  # The two cases share a node, but no entries.
    if is_automatic:
        cache_model(model, str(tmp_path), "torch")
    else:
        edgecache.cached(model)
    for _ in range(3):
        model(PIXELS)
        settled()
    info = edgecache.cache_info(model)
    assert (info.hits, FILLS_ITS_SHARE in info.bypasses) == (stored + len(PIXELS), is_automatic)


def test_larger_node_does_not_raise_the_limit(tmp_path):
    assert AutomaticCache("Net", str(tmp_path)).limit_unread_bytes(1000) == 1000

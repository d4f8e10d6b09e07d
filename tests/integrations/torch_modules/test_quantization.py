"""A model with packed weights never gets the results of another quantization engine."""

import edgecache
import pytest
import torch
from edgecache.integrations.torch_modules.quantization import is_quantized
from torch import nn

from tests.integrations.fake_client import FakeClient
from tests.integrations.torch_modules.helpers import Net, images, inference  # noqa: F401

PIXELS = images(1)
CACHES = {
    "model": edgecache.cached,
    "named": lambda model, client: edgecache.cached(model, client=client, name="net", version="1"),
    "function": lambda model, client: edgecache.cached(model.forward, client=client, name="net", version="1"),
}

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture
def engines():
    backend = torch.backends.quantized
    default = backend.engine
    if default in ("qnnpack", "none") or "qnnpack" not in backend.supported_engines:
        pytest.skip("torch has only one quantization engine")
    yield default, "qnnpack"
    backend.engine = default


@pytest.mark.parametrize("how", CACHES)
@pytest.mark.parametrize("is_packed", [False, True])
def test_engines_at_packing_and_at_the_call_are_in_the_key_of_packed_weights_only(engines, how, is_packed):
    client = FakeClient()
    source = Net(after=nn.Linear(4, 8))
    misses = 0
    for order in engines, engines[::-1], engines:
        torch.backends.quantized.engine = order[0]
        model = torch.ao.quantization.quantize_dynamic(source, {nn.Linear if is_packed else nn.GRU}).eval()
        embed = CACHES[how](model, client=client)
        for engine in order:
            torch.backends.quantized.engine = engine
            assert torch.equal(embed(PIXELS), Net.forward(model, PIXELS))
        misses += edgecache.cache_info(embed).misses
    assert misses == (4 if is_packed else 1)


def test_integer_weights_are_quantized_but_a_layer_that_only_allows_quantization_is_not():
    model = Net(after=torch.ao.nn.quantized.FloatFunctional())
    assert not is_quantized(model)
    model.conv.weight = nn.Parameter(model.conv.weight.to(torch.int8), requires_grad=False)
    assert is_quantized(model)

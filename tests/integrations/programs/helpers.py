"""A segmenter in plain torch, and a node for the tests of a file that imports `node`."""

import copy

import pytest
from edgecache.integrations.programs.found_cache import close_allowances
from edgecache.integrations.programs.torch_models import cache_found_encoders
from torch import nn

from tests.system.nodes import Nodes

CAPACITY_MIB = 32


@pytest.fixture(scope="module", autouse=True)
def node(tmp_path_factory):
    nodes = Nodes(tmp_path_factory.mktemp("nodes"), is_forked=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("EDGECACHE_URL", nodes.start("--no-encoder", "--no-mdns", "--memory", f"{CAPACITY_MIB}MiB").url)
        yield
    close_allowances()
    nodes.kill_all()


class Encoder(nn.Module):
    def __init__(self, after=None):
        super().__init__()
        self.stem = nn.Sequential(nn.Conv2d(3, 4, 7, 7), nn.BatchNorm2d(4))
        self.block = nn.Conv2d(4, 256, 1)
        self.after = after or nn.Identity()

    def forward(self, pixels):
        return self.after(self.forward_features(pixels))

    def forward_features(self, pixels):
        return self.block(self.stem(pixels))


def find(plain, directory):
    """Return a copy of `plain` as `edgecache run` leaves it after `eval`."""
    model = copy.deepcopy(plain.eval())
    cache_found_encoders(model, str(directory))
    return model

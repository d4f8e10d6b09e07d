"""Without a repeat, a frozen tower under `edgecache run` stores a quarter of the node, or what a lone one can spare."""

import edgecache
import pytest
from edgecache.integrations.programs.found_cache import close_allowances
from edgecache.integrations.programs.torch_models import cache_model
from edgecache.integrations.torch_modules import training
from edgecache.integrations.torch_modules.training import FILLS_ITS_SHARE, NEVER_REPEATS
from torch import nn

from tests.integrations.fake_client import settled
from tests.integrations.programs.helpers import Encoder, find
from tests.integrations.torch_modules.helpers import Net, images, inference  # noqa: F401
from tests.system.nodes import Nodes, until

pytestmark = pytest.mark.slow

CAPACITY = 32  # In results, each of which takes up to 1 MiB.
QUARTER = CAPACITY // 4
NO_DISK = "--memory", f"{CAPACITY}MiB"
DISK = "--memory", "128MiB", "--disk", f"{CAPACITY}MiB"


@pytest.fixture
def start_node(tmp_path_factory, monkeypatch):
    """Return a function that starts a node, which the models that are cached afterward use."""
    nodes = Nodes(tmp_path_factory.mktemp("nodes"), is_forked=True)

    def start(*flags):
        node = nodes.start("--no-encoder", "--no-mdns", *flags)
        monkeypatch.setenv("EDGECACHE_URL", node.url)
        return node

    yield start
    close_allowances()
    nodes.kill_all()


def create_tower(directory=None):
    """Return a tower with new weights, which is cached as by `edgecache run` if there is a `directory`."""
    enlarge = nn.Upsample((256, 256), mode="bicubic")  # Repeated values would be compressed to almost nothing.
    tower = Net(after=enlarge).requires_grad_(False).train()
    if directory is None:
        return edgecache.cached(tower)
    cache_model(tower, str(directory), "torch")
    return tower


def run_epochs(tower, epochs, size):
    """Return the hits, and the reasons for which results were not stored."""
    for _ in range(epochs):
        tower(images(*range(size)))
        settled()
    info = edgecache.cache_info(tower)
    return info.hits, list(info.bypasses)


def test_only_an_automatic_cache_keeps_to_a_share_of_a_node_with_peers_and_a_repeat_renews_it(start_node, tmp_path):
    start_node(*NO_DISK, "--seed", start_node(*NO_DISK).peer).until_members(2)
    size = QUARTER + 2
    assert run_epochs(create_tower(tmp_path), 3, size) == (QUARTER + size, [FILLS_ITS_SHARE])
    assert run_epochs(create_tower(), 3, size) == (2 * size, [])


@pytest.mark.parametrize("sizes", [NO_DISK, DISK])
def test_data_set_that_fits_a_lone_node_is_encoded_once(start_node, sizes, tmp_path):
    start_node(*sizes)
    assert run_epochs(create_tower(tmp_path), 2, 3 * QUARTER) == (3 * QUARTER, [])


@pytest.mark.parametrize("sizes", [NO_DISK, DISK])
def test_two_towers_share_the_room_and_evict_nothing(start_node, sizes, tmp_path):
    node = start_node(*sizes)
    towers = create_tower(tmp_path), create_tower(tmp_path)
    for seed in range(3 * QUARTER):
        for tower in towers:
            tower(images(seed))
    settled()
    until(lambda: not node.get("/v1/stats").json()["tiers"].get("disk", {}).get("queued_bytes"), "an idle disk")
    stats = node.get("/v1/stats").json()
    assert stats["puts"] >= 3 * QUARTER
    assert stats["tiers"].get("disk", stats)["evictions"] == 0
    assert [list(edgecache.cache_info(tower).bypasses) for tower in towers] == [[FILLS_ITS_SHARE]] * 2


def test_neither_a_large_node_nor_its_room_raises_the_limit(start_node, monkeypatch, tmp_path):
    start_node(*NO_DISK)
    for limit in QUARTER - 2, QUARTER + 2:
        monkeypatch.setattr(training, "UNREAD_BYTES_MAX", limit * 2**20)
        assert run_epochs(create_tower(tmp_path), 2, limit + 1) == (limit, [NEVER_REPEATS])


def test_found_encoder_gets_no_more_than_its_quarter(start_node, tmp_path):
    start_node(*NO_DISK)
    plain = Encoder(nn.Upsample((32, 32))).requires_grad_(False)
    plain.stem[1] = nn.Identity()
    assert run_epochs(find(plain, tmp_path).train(), 2, QUARTER + 2) == (QUARTER, [FILLS_ITS_SHARE])

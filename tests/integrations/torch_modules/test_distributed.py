"""With several processes, a hit never skips an exchange between them."""

import json
import subprocess

import edgecache
import pytest
import torch
import torch.distributed as dist
import transformers as t
from edgecache.integrations.torch_modules.distributed import IS_SHARDED, USES_DISTRIBUTED
from torch.distributed import all_reduce
from torch.testing._internal.distributed.fake_pg import FakeStore
from transformers.trainer_pt_utils import distributed_concat

from tests import forks
from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.tiny_vlms import VISION_CONFIG, SyntheticImage, model_inputs, tiny
from tests.integrations.torch_modules.helpers import Net, images, inference  # noqa: F401
from tests.system.nodes import Nodes

# In the second step, the first process repeats its image and the other gets a new one.
PROGRAM = """
import copy, datetime, json, os, sys
import edgecache, torch, torch.distributed as dist, transformers as t
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from transformers.trainer_pt_utils import distributed_concat

class Detector(t.ViTForImageClassification):
    def forward(self, pixel_values):
        logits = super().forward(pixel_values).logits
        return logits / distributed_concat(pixel_values.sum()[None]).sum()

def shard(model):
    fully_shard(model.vit.layers[0], mesh=mesh)
    return fully_shard(model, mesh=mesh)

def split(model):
    parallelize_module(model.vit.layers[0].mlp, mesh, {"fc1": ColwiseParallel(), "fc2": RowwiseParallel()})
    return model

child = os.fork()
rank = int(not child)
torch.set_num_threads(1)
timeout = datetime.timedelta(seconds=60)
dist.init_process_group("gloo", store=dist.FileStore(sys.argv[2], 2), rank=rank, world_size=2, timeout=timeout)
mesh = init_device_mesh("cpu", (2,))
config = t.ViTConfig(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1, image_size=16)
report = {}
with edgecache.SyncClient(sys.argv[1]) as client, torch.no_grad():
    for seed, wrap in enumerate([torch.nn.parallel.DistributedDataParallel, shard, split]):
        torch.manual_seed(seed)
        model = Detector(config).eval()
        plain = wrap(copy.deepcopy(model))
        wrapped = wrap(edgecache.cached(model, client=client))
        for step in range(2):
            pixels = torch.full((1, 3, 16, 16), 1.0 + rank + rank * step)
            assert torch.equal(wrapped(pixels), plain(pixels))
        info = edgecache.cache_info(model)
        report[wrap.__name__] = [info.hits, list(info.bypasses)]
dist.barrier()
if not child:
    os._exit(0)
print(json.dumps(report), flush=True)
os._exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.fixture
def processes(request):
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=getattr(request, "param", 2))
    yield
    dist.destroy_process_group()


def call_twice(model, *args, **kwargs):
    for _ in range(2):
        model(*args, **kwargs)
        settled()
    info = edgecache.cache_info(model)
    return info.hits, list(info.bypasses)


def through_the_module(features):
    dist.all_reduce(features)
    return features


def through_an_imported_name(features):
    all_reduce(features)
    return features


def through_a_local_import(features):
    from torch import distributed

    distributed.all_reduce(features)
    return features


def through_a_librarys_helper(features):
    return distributed_concat(features)


def by_rank(features):
    return features + torch.distributed.get_rank()


@pytest.mark.usefixtures("processes")
@pytest.mark.parametrize("options", [{}, {"name": "mine", "version": 1}], ids=["fingerprinted", "declared"])
@pytest.mark.parametrize(
    "after", [through_the_module, through_an_imported_name, through_a_local_import, through_a_librarys_helper, by_rank]
)
def test_module_whose_code_uses_the_group_is_not_even_looked_up(after, options):
    model = edgecache.cached(Net(after=after), client=(client := FakeClient()), **options)
    assert call_twice(model, images(1)) == (0, [USES_DISTRIBUTED])
    assert client.gets == 0


@pytest.mark.usefixtures("processes")
def test_exchange_that_is_added_later_is_noticed_despite_a_version():
    model = edgecache.cached(Net(), client=FakeClient(), name="mine", version=1)
    assert call_twice(model, images(1)) == (1, [])
    model.after = through_the_module
    assert call_twice(model, images(1)) == (1, [USES_DISTRIBUTED])


@pytest.mark.parametrize(
    ("processes", "cached_class"), [(1, "ViTForImageClassification"), (2, "ViTModel")], indirect=["processes"]
)
def test_head_is_cached_only_in_a_lone_process(processes, cached_class):
    model = t.ViTForImageClassification(t.ViTConfig(**VISION_CONFIG)).eval()
    edgecache.cached(model, client=(client := FakeClient()))
    assert call_twice(model, images(1)) == (1, [])
    assert [encoder for _, encoder, _ in client.stored] == [f"torch:{cached_class}"]


@pytest.mark.usefixtures("processes")
@pytest.mark.parametrize("kind", ["llava", "qwen2_vl", "smolvlm"])
def test_image_tokens_are_still_cached(kind):
    inputs = model_inputs(model := tiny(kind), [SyntheticImage(1, crops=1)])
    assert call_twice(edgecache.cached(model, client=FakeClient()), **inputs) == (1, [])


@pytest.mark.slow
def test_real_processes_agree_with_an_uncached_run_when_one_hits_and_the_other_misses(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    nodes = Nodes(tmp_path, is_forked=True)
    try:
        url = nodes.start("--no-encoder", "--no-mdns").url
        output = subprocess.check_output([forks.TORCH.python, "-c", PROGRAM, url, tmp_path / "store"], timeout=100)
    finally:
        nodes.kill_all()
    report = output.splitlines()[-1]  # In torch 2.10, Gloo prints its connections first.
    assert json.loads(report) == {
        "DistributedDataParallel": [1, []],
        "shard": [0, [IS_SHARDED]],
        "split": [0, [IS_SHARDED]],
    }

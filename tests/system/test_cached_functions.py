"""A cached function in real programs, with real nodes."""

import hashlib
import os
import subprocess
import sys

import pytest
from edgecache import Refused, SyncClient

from tests import forks
from tests.system.releases import extract_release

PROGRAM = """
import multiprocessing, sys
import edgecache, numpy

@edgecache.cached(name="my-model", version="1")
def embed(path):
    print("computed", flush=True)
    return numpy.fromfile(path, "u1")[:6].reshape(1, 2, 3) / numpy.float32(7)

if __name__ == "__main__":
    if sys.argv[1] == "worker":
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            [features] = pool.map(embed, [__file__])
    else:
        features = embed(__file__)
    print(features.tolist(), features.dtype)
    assert "torch" not in sys.modules
"""


def test_worker_on_a_second_node_reuses_a_result_without_torch(nodes, tmp_path):
    one = nodes.start("--no-encoder", "--no-mdns")
    two = nodes.start("--no-encoder", "--no-mdns", "--seed", one.peer)
    two.until_members(2)
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    first, second = (
        subprocess.check_output([forks.EDGECACHE.python, program, mode], env=os.environ | {"EDGECACHE_URL": node.url})
        for node, mode in ((one, "direct"), (two, "worker"))
    )
    assert first == b"computed\n" + second


CATALOG = """
import dataclasses, sys
import edgecache, numpy

@dataclasses.dataclass
class Product:
    price: float

PRODUCTS = [Product(number) for number in range(300)]
SCALE = float(sys.argv[1])

@edgecache.cached(name="price", version="1")
def embed(image):
    return numpy.full(4, SCALE * PRODUCTS[image[0]].price, "f4")

for number in sys.argv[2:]:
    embed(bytes([int(number)]))
"""


@pytest.fixture
def run_catalog(tmp_path):
    (program := tmp_path / "program.py").write_text(CATALOG)

    def run(node, *arguments, release=None):
        environment = os.environ | {"EDGECACHE_URL": node.url} | (release or {})
        python = sys.executable if release else forks.EDGECACHE.python
        subprocess.run([python, program, *map(str, arguments)], env=environment, check=True)

    return run


def get_prices(node, *numbers):
    with SyncClient(node.url, encoder="price") as client:
        found = [client.get(hashlib.sha256(bytes([number])).digest()) for number in numbers]
        return [each and each.array.max() for each in found]


def test_edit_is_refused_only_on_its_own_node_and_also_after_a_restart(nodes, tmp_path, run_catalog):
    service = nodes.start("--no-encoder", "--no-mdns")
    flags = "--no-encoder", "--no-mdns", "--seed", service.peer, "--data-dir", str(tmp_path / "laptop")
    laptop = nodes.start(*flags)
    laptop.until_members(2)
    run_catalog(service, 1, 5)
    run_catalog(laptop, 2, 5, 6)
    assert get_prices(service, 5, 6) == [5, None]
    laptop.terminate()
    laptop = nodes.start(*flags)
    laptop.until_members(2)
    with pytest.raises(Refused, match="undo the edit"):
        get_prices(laptop, 5)
    with SyncClient(service.url) as client:
        client.clear("function:price", "1")
    run_catalog(service, 2, 5)
    assert get_prices(laptop, 5) == [10]


def test_upgrade_is_no_edit_although_a_table_has_another_digest(nodes, tmp_path, run_catalog):
    release = extract_release("53cd0bf", tmp_path)
    node = nodes.start("--no-encoder", "--no-mdns")
    run_catalog(node, 1, 5, release=release)
    run_catalog(node, 2, 6)
    with pytest.raises(Refused, match="undo the edit"):
        get_prices(node, 5)
    run_catalog(node, 1, 5, 6)
    run_catalog(node, 1, 5, 6, 7, release=release)
    run_catalog(node, 1, 7, 8)
    assert get_prices(node, 5, 6, 7, 8) == [5, 6, 7, 8]


TOWER = """
import edgecache, torch

torch.manual_seed(0)
model = edgecache.cached(torch.nn.Sequential(torch.nn.Conv2d(3, 2, 1)).eval().requires_grad_(False))

@edgecache.cached(name="price", version="1")
def embed(image):
    return model(torch.full((1, 3, 2, 2), float(image[0]))).flatten().numpy()

embed(bytes([5]))
print(embed.cache_info().hits)
"""


def test_function_that_reads_a_cached_model_hits_after_an_upgrade(nodes, tmp_path):
    node = nodes.start("--no-encoder", "--no-mdns")
    (program := tmp_path / "program.py").write_text(TOWER)
    environment = os.environ | {"EDGECACHE_URL": node.url}
    release = extract_release("53cd0bf", tmp_path)
    assert subprocess.check_output([sys.executable, program], env=environment | release) == b"0\n"
    assert subprocess.check_output([sys.executable, program], env=environment) == b"1\n"
    assert get_prices(node, 5) != [None]

"""A found encoder stores a quarter of the node's capacity without a repeat, across runs."""

import edgecache
import pytest
import torch
from edgecache.integrations.programs import found_cache, found_method
from edgecache.integrations.programs.tally import read_total
from torch import nn

from tests.integrations.fake_client import settled
from tests.integrations.programs.helpers import CAPACITY_MIB, Encoder, find, node  # noqa: F401
from tests.integrations.torch_modules.helpers import images, inference  # noqa: F401

ALLOWED = CAPACITY_MIB // 4  # Each result takes 1 MiB.


@pytest.fixture
def run(tmp_path_factory, monkeypatch):
    """Return a function that encodes batches as a new process would, and returns its counts."""
    monkeypatch.setattr(found_method, "LOOKUP_SHARE", 0)
    monkeypatch.setattr(found_method, "CHECKSUM_SHARE", 1000)
    plain = Encoder(nn.Upsample((32, 32)))

    def run(*batches):
        directory = tmp_path_factory.mktemp("run")
        model = find(plain, directory)
        for seeds in batches:
            torch.testing.assert_close(model(images(*seeds)), plain(images(*seeds)))
        settled()
        found_cache.close_allowances()
        return read_total(directory)

    yield run
    with edgecache.SyncClient() as client:
        client.clear("torch:Encoder")


def singly(*bounds):
    return [[seed] for seed in range(*bounds)]


@pytest.mark.slow
@pytest.mark.parametrize("batches", [singly(20), [range(20)]], ids=["singly", "batched"])
def test_first_pass_keeps_the_first_images_and_the_second_stores_the_rest(run, batches):
    assert "stopped storing the results of Encoder" in run(*batches).notes[0]
    second = run(*singly(20))
    assert (second.hits, second.notes) == (ALLOWED, [])
    assert run(*singly(20)).hits == 20


@pytest.mark.slow
def test_lookups_are_sampled_and_a_later_run_gets_no_new_allowance(run):
    assert run(*singly(20)).misses == ALLOWED + 1
    assert run(*singly(20, 40)).misses == 2
    assert run([20]).hits == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_later", [False, True])
def test_repeat_of_an_image_that_was_neither_stored_nor_looked_up_renews_the_allowance(run, is_later):
    if is_later:
        run(*singly(20))
        run([50], [51], [52], [19], [30])
    else:
        run(*singly(20), [19], [30])
    assert run([19], [30]).hits == 2


def test_allowance_that_has_left_the_table_is_read_from_the_node(tmp_path):
    cache = found_cache.FoundCache("Many", str(tmp_path))
    assert cache.probe_node()
    first = cache.load_allowance("torch:Many", "first")
    first.record_store(first.left_bytes)
    cache.save_allowance("torch:Many", "first")
    cache.wait_for_upload()
    for version in range(found_cache.ALLOWANCES_MAX):
        cache.load_allowance("torch:Many", str(version))
    again = cache.load_allowance("torch:Many", "first")
    assert (again is first, again.left_bytes) == (False, 0)

"""A hit has the memory layout of its miss."""

import itertools

import edgecache
import numpy as np
import pytest
import torch
from edgecache.integrations.memory_order import concatenate
from edgecache.integrations.packing import CachedResult, pack, unpack

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.torch_modules.helpers import Net, images, inference  # noqa: F401

LAYOUTS = {
    "channels last": lambda maps: maps.contiguous(memory_format=torch.channels_last),
    "tokens": lambda maps: maps.flatten(2).transpose(1, 2),
    "sequence first": lambda maps: maps.flatten(2).permute(2, 0, 1).contiguous().transpose(0, 1),
}


def reload(value):
    return unpack(pack(CachedResult(value, 0.0))).value


def assert_same(actual, expected):
    torch.testing.assert_close(actual, expected, check_stride=True)


@pytest.mark.parametrize("convert", [np.asarray, torch.from_numpy])
def test_every_order_survives_storing_splitting_and_joining(convert):
    for axes in itertools.permutations(range(4)):
        whole = convert(np.arange(120.0).reshape(2, 3, 4, 5).transpose(axes))
        assert_same(reload(whole), whole)
        assert_same(concatenate([reload(whole[index : index + 1]) for index in range(len(whole))]), whole)


def test_samples_that_were_computed_alone_keep_their_strides_and_are_joined_batch_first():
    batch = torch.rand(2, 4, 5, 3).permute(0, 3, 1, 2)
    samples = [image.unsqueeze(0) for image in batch]  # The new axis gets the stride of the width.
    assert_same(concatenate([reload(samples[0])]), samples[0])
    assert_same(concatenate(list(map(reload, samples))), batch)


def test_broadcast_and_sliced_results_become_dense_in_their_own_order():
    assert reload(torch.ones(3).expand(2, 3)).stride() == (3, 1)
    assert reload(torch.ones(4, 6).T[::2]).stride() == (1, 3)
    assert reload(np.ones((2, 3))[::-1]).flags.c_contiguous


@pytest.mark.parametrize("is_function", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_hit_and_partial_hit_have_the_layout_of_the_miss(layout, is_function):
    plain = Net(after=LAYOUTS[layout])
    if is_function:
        model = edgecache.cached(lambda batch: plain(batch), name="net", version="1", batched=True, client=FakeClient())
    else:
        model = edgecache.cached(plain, client=FakeClient())
    for seeds in (1, 2), (1, 2), (3, 2):
        assert_same(model(images(*seeds)), Net.forward(plain, images(*seeds)))
        settled()
    assert edgecache.cache_info(model).hits == 3

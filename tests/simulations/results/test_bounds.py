"""Tests for what follows from the requests alone."""

import numpy as np
import pytest
from edgecache.simulations.results.bounds import is_still_filling
from edgecache.simulations.workloads.requests import Requests

COUNT = 1200


def spread(images, devices):
    return Requests(np.arange(float(len(images))), np.random.default_rng(1).integers(devices, size=len(images)), images)


@pytest.mark.parametrize(
    ("catalog", "devices", "expected"),
    [
        pytest.param(12_000, 4, True, id="the site is filling"),
        pytest.param(100, 10, True, id="only the devices are filling"),
        pytest.param(20, 4, False, id="all are full"),
    ],
)
def test_fixed_catalog_is_filling_until_each_device_has_it(catalog, devices, expected):
    assert is_still_filling(spread(np.random.default_rng(0).integers(catalog, size=COUNT), devices)) is expected


@pytest.mark.parametrize("images", [np.arange(COUNT) // 4, np.arange(COUNT), np.arange(0)])
def test_images_that_never_return_later_fill_nothing(images):
    assert not is_still_filling(spread(images, 4))


def test_images_that_return_on_another_device_count():
    numbers = np.arange(COUNT)
    assert is_still_filling(Requests(numbers.astype(float), numbers // 900, numbers % 900))

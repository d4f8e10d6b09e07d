"""Every path resizes to the pixels of Pillow 13, with any supported Pillow."""

import json
import os
import random
import subprocess
import sys
from functools import partial
from itertools import product

import numpy as np
import PIL
import pytest
from edgecache.encoder.images import resize
from edgecache.encoder.native import kernels
from edgecache.encoder.native.layers import WIDTH_MAX
from PIL import Image
from PIL.Image import Resampling, Transpose

from tests.encoder.images import pinned_pixels
from tests.encoder.images.pinned_pixels import digest_inputs, make_noise
from tests.spies import isolate

# Recorded with Pillow 13's own resize. If one changes, so do the presets' features.
PINNED = {
    "tall": "2cc47055748e0152",
    "wide": "644f7b5e20e0a7f4",
    "sliver": "9b0d2e84c88f6f9c",
    "transparent": "5bf8e8a72f94fd4e",
    "jpeg": "64118023f283ddbc",
    "heic": "1657732f8ca43867",
}
needs_pillow_13 = pytest.mark.skipif(not PIL.__version__.startswith("13."), reason="compares with Pillow 13")


@pytest.fixture(params=[*kernels.NAMES[:-1], None])
def _each_path(request, monkeypatch):
    available = isolate(monkeypatch, resize, "kernels")
    if request.param:
        available.open_kernel = partial(kernels.open_kernel, name=request.param)
    else:
        available.NAMES = kernels.NAMES[-1:]
    resize._open_compiled_kernel.cache_clear()
    yield
    resize._open_compiled_kernel.cache_clear()


def assert_like_pillow(image, size, resample=Resampling.BICUBIC, box=None):
    arguments = size, resample, box or (0, 0, *image.size)
    assert np.array_equal(resize.resize_image(image, *arguments), image.resize(*arguments)), (image.size, arguments)


@needs_pillow_13
@pytest.mark.usefixtures("_each_path")
@pytest.mark.parametrize(("count", "side_max"), [(100, 150), pytest.param(2000, 1500, marks=pytest.mark.soak)])
def test_random_sizes_and_boxes_match_pillow(count, side_max):
    generator = random.Random(0)
    for _ in range(count):
        width, height, *size = (generator.randint(1, generator.choice([4, 40, side_max])) for _ in range(4))
        left, top, right, bottom = (generator.choice([0, generator.uniform(0, 0.45)]) for _ in range(4))
        box = (left * width, top * height, (1 - right) * width, (1 - bottom) * height)
        resample = generator.choice([Resampling.BILINEAR, Resampling.BICUBIC, generator.randrange(6)])
        assert_like_pillow(make_noise("RGB", (width, height)), tuple(size), resample, box)


@needs_pillow_13
@pytest.mark.usefixtures("_each_path")
def test_order_of_passes_changes_where_pillows_does():
    for size in (30, 40), (30, 41), (10, 19), (10, 20), (10, 21):
        assert_like_pillow(make_noise("RGB", size), (20, 20))


@pytest.mark.slow
@pytest.mark.usefixtures("_each_path")
def test_every_orientation_gives_the_pixels_of_transposing_first():
    for stored_size, transpose in product([(800, 420), (23, 131), (1, 40), (33, 1), (5, 6)], Transpose):
        stored = make_noise("RGB", stored_size)
        upright = stored.transpose(transpose)
        box = (0.13 * upright.width, 0, 0.96 * upright.width, 0.7 * upright.height)
        for resample in Resampling.BILINEAR, Resampling.BICUBIC, Resampling.LANCZOS:
            actual = resize.resize_image(stored, (37, 12), resample, box, transpose)
            assert np.array_equal(actual, resize.resize_image(upright, (37, 12), resample, box)), (
                stored_size,
                transpose,
            )


@pytest.mark.parametrize("size", [(2400, 1800), (WIDTH_MAX, 2), (WIDTH_MAX + 1, 2)])
def test_images_beyond_one_memory_block_or_the_kernels_limit(size):
    assert_like_pillow(make_noise("RGB", size), (9, 7))


def test_padded_rows_are_not_read_as_pixels():
    Image.core.set_alignment(64)
    try:
        assert_like_pillow(make_noise("RGB", (37, 20)), (9, 7))
    finally:
        Image.core.set_alignment(1)


@pytest.mark.parametrize("name", PINNED)
def test_inputs_of_the_presets_are_pinned(name):
    if name == "heic":
        pytest.importorskip("pillow_heif")
    assert digest_inputs(name) == PINNED[name]


@pytest.mark.soak
@pytest.mark.parametrize(("release", "heif"), [("11.3.0", "1.8.1"), ("12.3.0", "1.9.0")])
def test_older_pillow_gives_the_pinned_inputs(release, heif, tmp_path):
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--target", tmp_path]
    subprocess.run([*install, f"pillow=={release}", f"pillow-heif=={heif}"], check=True)
    for native in "01":
        environment = os.environ | {"PYTHONPATH": str(tmp_path), "EDGECACHE_NATIVE": native}
        output = subprocess.check_output([sys.executable, pinned_pixels.__file__], env=environment)
        assert json.loads(output) == [release, PINNED]

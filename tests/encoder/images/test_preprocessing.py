"""Tests for resizing, cropping and normalization."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from edgecache.encoder.images.preprocessing import Preprocessing, preprocess_image
from PIL import Image

PLAIN = Preprocessing(height=8, width=8, mean=(0.0, 0.0, 0.0), std=(1.0, 1.0, 1.0), shorter_side=8)


def random_image(width: int, height: int) -> Image.Image:
    rng = np.random.default_rng(0)
    return Image.fromarray(rng.integers(0, 256, (height, width, 3), dtype=np.uint8))


def test_image_at_input_size_is_only_normalized() -> None:
    original = random_image(8, 8)
    pixels = preprocess_image(original, replace(PLAIN, mean=(0.5, 0.25, 0.0), std=(0.5, 1.0, 2.0)))
    assert pixels.dtype == np.float32
    assert pixels.flags.c_contiguous
    expected = (np.asarray(original) / 255 - [0.5, 0.25, 0.0]) / [0.5, 1.0, 2.0]
    assert np.allclose(pixels, expected.transpose(2, 0, 1), atol=1e-6)


@pytest.mark.parametrize(("width", "height"), [(40, 20), (20, 40), (33, 21), (100, 9), (16, 16), (5, 7)])
def test_scaling_and_cropping_in_one_step_equals_two_steps(width: int, height: int) -> None:
    original, shorter = random_image(width, height), min(width, height)
    scaled = original.resize((10 * width // shorter, 10 * height // shorter), Image.Resampling.BICUBIC)
    left, top = (scaled.width - 8) // 2, (scaled.height - 8) // 2
    cropped = np.asarray(scaled.crop((left, top, left + 8, top + 8))).transpose(2, 0, 1) / 255
    assert np.abs(preprocess_image(original, replace(PLAIN, shorter_side=10)) - cropped).max() <= 1.01 / 255


def test_resize_to_fixed_size_then_crop() -> None:
    original = random_image(30, 20)
    squeezed = original.resize((12, 10), Image.Resampling.BICUBIC).crop((2, 1, 10, 9))
    pixels = preprocess_image(original, replace(PLAIN, shorter_side=(10, 12)))
    assert np.abs(pixels - np.asarray(squeezed).transpose(2, 0, 1) / 255).max() <= 1.01 / 255


def test_no_crop_without_shorter_side() -> None:
    original = random_image(30, 10)
    squeezed = np.asarray(original.resize((8, 8), Image.Resampling.BICUBIC)).transpose(2, 0, 1) / 255
    assert np.allclose(preprocess_image(original, replace(PLAIN, shorter_side=None)), squeezed, atol=1e-6)


def test_extreme_aspect_ratio_has_bounded_cost() -> None:
    # Resizing the whole image to a shorter side of 8 pixels would produce 64 million pixels.
    assert preprocess_image(Image.new("RGB", (1_000_000, 1)), PLAIN).shape == (3, 8, 8)
    assert preprocess_image(Image.new("RGB", (1, 1)), PLAIN).shape == (3, 8, 8)


@pytest.mark.parametrize(
    "other",
    [
        replace(PLAIN, shorter_side=9),
        replace(PLAIN, shorter_side=None),
        replace(PLAIN, shorter_side=(8, 8)),
        replace(PLAIN, height=9),
        replace(PLAIN, mean=(0.0, 0.0, 0.1)),
        replace(PLAIN, std=(1.0, 1.0, 1.1)),
        replace(PLAIN, resample=2),
        replace(PLAIN, scale=1.0),
    ],
)
def test_every_setting_is_in_the_description(other: Preprocessing) -> None:
    assert other.describe() != PLAIN.describe()

"""Tests for the bound on the pixels that are decoded at once."""

import io
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from edgecache.common import system
from edgecache.encoder.images import decoding, pixel_budget
from edgecache.encoder.images.pixel_budget import PixelBudget
from edgecache.encoder.images.preprocessing import Preprocessing
from edgecache.encoder.models.image_encoder import ImageEncoder
from edgecache.protocol.errors import UndecodableImage
from PIL import Image


class WouldBlock(Exception):
    pass


@pytest.fixture
def _never_block(monkeypatch):
    class Condition(threading.Condition):
        def wait(self, timeout=None):
            raise WouldBlock

    monkeypatch.setattr(pixel_budget, "threading", SimpleNamespace(Condition=Condition, Lock=threading.Lock))


def save(kind, **options):
    Image.effect_noise((640, 480), 50).save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


def make_encoder():
    description = SimpleNamespace(identity=None, shape=(3, 64))
    return ImageEncoder(description, Preprocessing(8, 8, (0, 0, 0), (1, 1, 1)), lambda pixels: pixels.reshape(1, 3, 64))


@pytest.mark.usefixtures("_never_block")
@pytest.mark.parametrize(("memory_mb", "expected"), [(512, 8_000_000), (64_000, decoding.PIXELS_MAX)])
def test_budget_depends_on_the_memory(monkeypatch, memory_mb, expected):
    monkeypatch.setattr(system, "memory_limit_bytes", lambda: memory_mb * 1_000_000)
    budget = PixelBudget.for_this_device()
    with budget.open_reservation() as first, budget.open_reservation() as second:
        first(expected - 10)
        second(10)
        with pytest.raises(WouldBlock):
            second(11)


@pytest.mark.usefixtures("_never_block")
def test_image_above_the_budget_is_decoded_alone():
    budget = PixelBudget(100)
    with budget.open_reservation() as small:
        with budget.open_reservation() as large:
            large(500)
            large(500)  # A second attempt replaces the first.
            with pytest.raises(WouldBlock):
                small(1)
        small(100)


@pytest.mark.slow
def test_threads_never_exceed_the_budget():
    budget, held = PixelBudget(100), []

    def decode(pixels):
        with budget.open_reservation() as reserve:
            reserve(pixels)
            held.append(pixels)
            save("BMP")  # Releases the GIL.
            total = sum(held)
            held.remove(pixels)
        return total

    with ThreadPoolExecutor(4) as pool:
        assert max(pool.map(decode, [30, 60, 100, 10] * 5)) == 100


@pytest.mark.parametrize(
    ("kind", "options", "expected"),
    [("JPEG", {}, 80 * 60), ("JPEG", {"progressive": True}, 640 * 480), ("PNG", {}, 640 * 480)],
)
def test_only_baseline_jpegs_count_at_their_reduced_size(kind, options, expected):
    reserved = []
    decoding.decode_image(save(kind, **options), 8, reserved.append)
    assert reserved == [expected]


@pytest.mark.usefixtures("_never_block")
def test_bad_image_releases_its_pixels(monkeypatch):
    def open_image(*arguments):
        opened.append(weakref.ref(image := original(*arguments)))
        return image

    opened, original = [], decoding.open_image
    monkeypatch.setattr(decoding, "open_image", open_image)
    monkeypatch.setattr(system, "memory_limit_bytes", lambda: 1000)
    error, features = make_encoder().encode_batch([save("PNG")[:-5000], save("PNG")])
    assert (type(error), features.shape) == (UndecodableImage, (3, 64))
    assert [image() for image in opened] == [None] * len(opened)

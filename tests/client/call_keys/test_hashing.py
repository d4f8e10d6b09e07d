import copy
import dataclasses
import enum
import os
import subprocess
import sys
from collections import OrderedDict, defaultdict, namedtuple
from fractions import Fraction

import numpy as np
import pytest
import torch
from edgecache.client.call_keys.hashing import DEPTH_MAX, Unhashable, hash_value, sort_keys
from hypothesis import given
from hypothesis import strategies as st
from PIL import Image

Pair = namedtuple("Pair", "left right")
Mode = enum.IntEnum("Mode", "FAST SLOW")


@dataclasses.dataclass(slots=True)
class Crop:
    size: int = dataclasses.field(repr=False, compare=False)


def images():
    plain, recolored, transparent, rotated = (Image.new("P", (2, 3)) for _ in range(4))
    recolored.putpalette([255, 0, 0])
    transparent.info["transparency"] = 0
    rotated.getexif()[0x0112] = 6
    return [plain, recolored, transparent, rotated, Image.new("L", (2, 3)), Image.new("L", (3, 2))]


def test_similar_values_have_distinct_digests_that_survive_copying():
    values = [
        *(None, ..., "None", 0, 0.0, -0.0, False, 0j, 1, True, "1", b"1", bytearray(b"1"), memoryview(b"1"), "\ud800"),
        *([], (), {}, set(), OrderedDict(), [[]], ["ab", "c"], ["a", "bc"], [[1], 2], [[1, 2]], (1, 2), Pair(1, 2)),
        *({1: 2}, {"1": 2}, {1: 2, 3: 4}, {3: 4, 1: 2}, {1, 2}, 10**5000, Fraction(1, 2), range(2), slice(0, 2, 1)),
        *(Mode.FAST, Mode.SLOW, Crop(1), Crop(2), np.float32(0), np.float64(0), np.dtype("f4"), torch.float32),
        *(np.zeros(shape, dtype) for shape in ((), 0, 4, (2, 2)) for dtype in ("<f4", ">f4", "i4", "M8[s]", "U1")),
        *(torch.zeros(shape, dtype=dtype) for shape in ((), 0, 4, (2, 2)) for dtype in (torch.half, torch.bfloat16)),
        *(torch.tensor([1j]), torch.tensor([1j]).conj(), torch.Size([1, 2]), *images()),
    ]
    assert len(set(map(hash_value, values))) == len(values)
    for value in values:
        if not isinstance(value, memoryview | Image.Image):
            assert hash_value(copy.deepcopy(value)) == hash_value(value)


nested = st.recursive(
    st.none() | st.booleans() | st.integers(0, 2) | st.text("a:1 ", max_size=2),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.sampled_from([1, "1"]), inner),
    max_leaves=4,
)


@given(st.lists(nested, max_size=10))
def test_digests_are_equal_exactly_when_values_are(values):
    assert len(set(map(hash_value, values))) == len(set(map(repr, values)))


@pytest.mark.parametrize("convert", [np.asarray, torch.from_numpy])
def test_every_element_counts_but_strides_do_not(convert):
    pixels = np.arange(10_000.0).reshape(100, 100)
    for view in (pixels.T, pixels[:, 3], pixels[:1, 3], pixels[5:]):
        assert hash_value(convert(view)) == hash_value(convert(view.copy()))
    before = hash_value([convert(pixels)])
    pixels[50, 50] = 0
    assert hash_value([convert(pixels)]) != before


@pytest.mark.parametrize(
    "factory",
    [
        object,
        lambda: len,
        lambda: iter([1]),
        lambda: defaultdict(int),
        lambda: np.array([None]),
        lambda: np.ma.array([1], mask=[True]),
        lambda: torch.eye(2).to_sparse(),
        lambda: torch.empty(2, device="meta"),
        dataclasses.make_dataclass("Items", [], bases=(list,)),
    ],
)
def test_unknown_values_are_refused(factory):
    with pytest.raises(Unhashable, match="cannot hash"):
        hash_value({"nested": [factory()]})


def test_animations_and_truncated_images_are_refused(tmp_path):
    first, second = Image.linear_gradient("L"), Image.radial_gradient("L")
    first.save(tmp_path / "two.gif", save_all=True, append_images=[second])
    second.save(tmp_path / "cut.png")
    os.truncate(tmp_path / "cut.png", 200)
    for name in ("two.gif", "cut.png"):
        with Image.open(tmp_path / name) as image, pytest.raises(Unhashable):
            hash_value(image)


def test_nesting_is_bounded():
    value = 0
    for _ in range(DEPTH_MAX):
        value = [value]
    hash_value(value)
    with pytest.raises(Unhashable, match=str(DEPTH_MAX)):
        hash_value([value])


def test_a_reduced_object_differs_from_its_description():
    assert len({hash_value(value, reduce=lambda function: function.__name__) for value in (len, max, "len")}) == 3


def test_sort_keys_removes_the_order_of_nested_dicts():
    assert hash_value(sort_keys([{"a": {1: 2, "b": 3}}])) == hash_value(sort_keys([{"a": {"b": 3, 1: 2}}]))


def test_digests_are_the_same_in_a_process_without_torch():
    program = (
        "import sys; from edgecache.client.call_keys.hashing import hash_value;"
        "print(hash_value([set('abcdef'), 0.5]).hex(), 'torch' in sys.modules)"
    )
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output.split() == [hash_value([set("abcdef"), 0.5]).hex(), "False"]

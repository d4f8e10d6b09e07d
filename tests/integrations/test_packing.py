"""Nested results survive the node's storage format exactly."""

from __future__ import annotations

from collections import OrderedDict, defaultdict, namedtuple
from dataclasses import dataclass

import msgspec
import numpy as np
import pytest
import torch
from edgecache.client.call_keys.hashing import hash_value
from edgecache.integrations import packing
from edgecache.integrations.packing import CachedResult, PackingError, pack, unpack
from edgecache.protocol.input_tensor import InputTensor

Point = namedtuple("Point", "x y")


@dataclass(frozen=True, slots=True)
class Detection:
    box: object
    label: str = "cat"


NOISE = np.random.default_rng(0).integers(0, 256, 1_100_001, np.uint8)  # This is larger than a note.
RESULTS = {
    "scalars": [None, True, 1, -0.0, float("nan"), "é", b"\0", np.float32(1), np.int8(2), np.str_("cat")],
    "containers": {1: Point([], ()), (2, "b"): OrderedDict(a=Detection(np.ones(4)))},
    "arrays": [np.arange(6).astype(dtype).reshape(2, 3).T for dtype in ("f4", "f2", "f8", ">f4", "i8", "?", "c8")],
    "tensors": [torch.arange(6).to(dtype)[::2] for dtype in (torch.bfloat16, torch.float32, torch.int64, torch.bool)],
    "degenerate": [torch.ones(0, 3), torch.tensor(2.0), np.ones((0, 2), np.int32), np.array(1.0)],
    "not finite": [torch.tensor([torch.inf]).bfloat16(), np.array([np.nan], np.float32)],
    "large arrays in a note": {"ids": np.arange(20_000), "mask": torch.ones(70_000, dtype=torch.bool), "odd": b"\0"},
    "resembles an array": ["array", "uint8", [70_000], bytes(70_000)],
    "compressed": [np.ones(3, np.float32), np.zeros((2, 1080, 1920), bool)],
    "noise": NOISE,
    "noise beside float32": [np.ones(3, np.float32), NOISE],
    "noise beside bfloat16": [torch.ones(3).bfloat16(), NOISE],
}


@pytest.mark.parametrize("name", RESULTS)
def test_result_round_trips(name):
    packed = pack(CachedResult(RESULTS[name], 1.5))
    assert np.isfinite(packed.features.array()).all()
    assert packed.must_be_exact == name.startswith("noise")
    value, compute_s = unpack(packed)
    assert (hash_value(value), compute_s) == (hash_value(RESULTS[name]), 1.5)


@pytest.mark.parametrize(("name", "bytes_max"), [("compressed", 50_000), ("noise", 1.34 * NOISE.nbytes)])
def test_large_integer_arrays_are_not_widened_to_floats(name, bytes_max):
    assert pack(CachedResult(RESULTS[name], 0.0)).nbytes < bytes_max


@pytest.mark.parametrize("array", [np.ones(9, np.float16), np.arange(20_000), np.zeros(200_000, int), NOISE])
def test_unpacked_array_is_aligned_and_its_own(array):
    packed = pack(CachedResult(array, 0.0))
    first = unpack(packed).value
    assert first.flags.aligned
    first += 1
    assert np.array_equal(unpack(packed).value, array)


def test_manifest_with_a_float_for_each_byte_is_still_read():
    data = np.frombuffer(msgspec.msgpack.encode([["array", "int8", [2], b"\1\2"], 0.0]), np.uint8)
    rows = np.zeros((1, packing.WIDTH), np.float32)
    rows[0, : len(data)] = data
    stored = packing.PackedResult(InputTensor(rows), {"manifest_bytes": str(len(data))})
    assert unpack(stored).value.tolist() == [1, 2]


def test_tensors_follow_the_device_of_the_model():
    result = CachedResult(torch.ones(2), 0.0)
    assert unpack(pack(result, torch.device("cpu")), "meta").value.is_meta
    assert unpack(pack(result), "meta").value.is_cpu


@pytest.mark.parametrize(
    "value",
    [
        object(),
        defaultdict(lambda: 1),
        np.ma.ones(2),
        np.array([None]),
        torch.ones(1, requires_grad=True),
        torch.ones(2049),
    ],
)
def test_unsupported_or_oversized_result_is_refused(monkeypatch, value):
    monkeypatch.setattr(packing, "TOKENS_MAX", 2)
    with pytest.raises(PackingError):
        pack(CachedResult([value], 0.0))


@pytest.mark.parametrize(
    "tree",
    [["container", "pathlib", "Path", [], [], []], ["array", "float16", [9999], 0], ["array", "O", [1], bytes(8)]],
)
def test_malformed_entry_is_refused(tree):
    note = {"manifest": np.frombuffer(msgspec.msgpack.encode([tree, 0.0]), np.uint8)}
    with pytest.raises(PackingError):
        unpack(pack(CachedResult(None, 0.0))._replace(note=note))


def test_order_of_axes_is_restored_from_a_field_that_earlier_clients_ignore():
    values = torch.arange(6.0).view(2, 3).T
    packed = pack(CachedResult([np.int8(1), np.ones(2), values], 0.0))
    row_major = pack(CachedResult([np.int8(1), np.ones(2), values.contiguous()], 0.0))
    assert np.array_equal(packed.features.values, row_major.features.values)
    assert np.array_equal(packed.note["manifest"], row_major.note["manifest"])
    assert [unpack(entry).value[2].stride() for entry in (packed, row_major)] == [(1, 3), (2, 1)]


@pytest.mark.parametrize("orders", ["", "[]", '{"0":[[0,0],[]]}', '{"0":[[1],[]]}', '{"0":[[-1,0],[]]}', np.ones(2)])
def test_malformed_order_is_refused(orders):
    packed = pack(CachedResult(torch.ones(2, 3), 0.0))
    with pytest.raises(PackingError):
        unpack(packed._replace(note=packed.note | {"memory_orders": orders}))


def test_orders_must_fit_in_the_note(monkeypatch):
    monkeypatch.setattr(packing, "NOTE_MANIFEST_BYTES_MAX", 100)
    transposed = np.ones((2, 3)).T
    assert unpack(pack(CachedResult(5 * [transposed], 0.0))).value[4].strides == transposed.strides
    with pytest.raises(PackingError, match="10 transposed arrays"):
        pack(CachedResult(10 * [transposed], 0.0))

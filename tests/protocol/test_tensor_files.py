"""Tests for npy headers. `tests/node/api/http/test_bad_bodies.py` covers more malformed files."""

import io

import numpy as np
import pytest
from edgecache.protocol.tensor_files import InvalidTensor, npy_header, parse_npy


@pytest.mark.parametrize("version", [1, 2, 3])
@pytest.mark.parametrize("dtype", ["<f2", ">f4", "<f8"])
@pytest.mark.parametrize("order", ["C", "F"])
def test_reads_every_version_byte_order_and_layout(version, dtype, order) -> None:
    array, file = np.arange(6).reshape(2, 3).astype(dtype, order=order), io.BytesIO()
    np.lib.format.write_array(file, array, (version, 0))
    parsed = parse_npy(file.getvalue())
    assert parsed.dtype == array.dtype
    assert np.array_equal(parsed, array)


@pytest.mark.parametrize("descr", ["'m8[s/0]'", "'<f4', 'descr': 'm8[s/0]'", "[('f4', 'f4')]", "()", "None", "'<f16'"])
def test_rejects_unsupported_types_without_crashing(descr) -> None:
    header = f"{{'descr': {descr}, 'fortran_order': False, 'shape': (1,)}}".encode()
    with pytest.raises(InvalidTensor, match="npy: the header"):
        parse_npy(b"\x93NUMPY\x01\x00" + len(header).to_bytes(2, "little") + header + bytes(4))


@pytest.mark.parametrize("shape", [(1,), (196, 768), (1_000_000, 65_536, 16_384)])
def test_written_header_is_stable(shape) -> None:
    text = f"{{'descr': '<f4', 'fortran_order': False, 'shape': {shape}, }}"
    assert npy_header(shape) == b"\x93NUMPY\x01\x00\x76\x00" + text.ljust(117).encode() + b"\n"

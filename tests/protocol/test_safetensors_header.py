"""The header locates what the safetensors library has written, and a malformed one raises a single type of error."""

import numpy as np
import pytest
import safetensors.numpy
from edgecache.protocol.safetensors_header import MalformedHeader, parse_header


@pytest.mark.parametrize("metadata", [None, {"format": "np"}])
def test_tensors_are_located_from_the_start_of_the_file(metadata):
    arrays = {"matrix": np.float32([[1, 2, 3], [4, 5, 6]]), "scalar": np.array(7, np.uint8), "empty": np.float16([])}
    data = safetensors.numpy.save(arrays, metadata)
    header = parse_header(data)
    assert header.metadata == (metadata or {})
    assert {name: (each.shape, data[each.start : each.end]) for name, each in header.tensors.items()} == {
        name: (array.shape, array.tobytes()) for name, array in arrays.items()
    }
    assert header.tensors["matrix"].dtype == "F32"


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"[]",
        b'{"\xff": {}}',
        b'{"a": {"dtype": "U8", "shape": [1]}}',
        b'{"a": {"dtype": "U8", "shape": [1], "data_offsets": [-1, 0]}}',
        b'{"__metadata__": {"a": 1}}',
        pytest.param(b'{"a": ' + b"[" * 100_000, id="nested"),
    ],
)
def test_malformed_header_is_refused(text):
    with pytest.raises(MalformedHeader):
        parse_header(len(text).to_bytes(8, "little") + text)

"""Which files count as the contents of a model."""

import pytest
from edgecache.integrations.plain_functions.contents import SCAN_BYTES, list_weight_files


@pytest.mark.parametrize("offset", [0, SCAN_BYTES - 5, SCAN_BYTES - 16, SCAN_BYTES])
def test_external_weights_are_found_anywhere_in_an_onnx_file(tmp_path, offset):
    (tmp_path / "model.onnx").write_bytes(bytes(offset) + b"j\x12\n\x08location\x12\x06w.data")
    (tmp_path / "w.data").touch()
    (tmp_path / "w.").touch()
    assert list_weight_files(str(tmp_path / "model.onnx"), None) == [str(tmp_path / "w.data")]

"""Reading weights from GGUF files. `make test-kiosk` runs these tests."""

import numpy as np
import pytest
from edgecache import InvalidValue

pytest.importorskip("llama_cpp", reason="`make test-kiosk` runs this")
import gguf
from edgecache.encoder.runtimes.gguf_files import read_first_norm, read_rows

from tests.gguf_models import finish_gguf


@pytest.mark.parametrize("name", ["F32", "F16", "BF16", "Q8_0", "Q4_0", "Q5_1"])
def test_rows_are_dequantized_from_any_shard(tmp_path, name):
    kind = gguf.GGMLQuantizationType[name]
    stored = gguf.quantize(np.random.default_rng(0).standard_normal((5, 64), np.float32), kind)
    writer = gguf.GGUFWriter(tmp_path / "model.gguf", "llama", split_max_tensors=1)
    writer.add_tensor("vector", np.arange(7, dtype=np.float32))
    writer.add_tensor("table", stored, raw_dtype=kind)
    finish_gguf(writer)
    path = str(tmp_path / "model-00001-of-00002.gguf")
    assert read_rows(path, "table", [4, 1]) == pytest.approx(gguf.dequantize(stored, kind)[[4, 1]], abs=1e-6)
    assert read_rows(path, "vector", [0]).tolist() == [list(range(7))]
    with pytest.raises(InvalidValue, match="no tensor other"):
        read_rows(path, "other", [0])


@pytest.mark.parametrize("first", ["attn_norm", "attn_k_norm"])
def test_first_norm_is_that_of_the_attention_if_the_model_has_one(tmp_path, first):
    writer = gguf.GGUFWriter(tmp_path / "model.gguf", "llama")
    for name in {"post_attention_norm", "attn_k_norm", first}:
        writer.add_tensor(f"blk.0.{name}.weight", np.full(40, name == first, np.float32))
    finish_gguf(writer)
    assert read_first_norm(str(tmp_path / "model.gguf")).tolist() == [1] * 32


def test_missing_file_is_named(tmp_path):
    with pytest.raises(InvalidValue, match=r"gone\.gguf is no longer readable"):
        read_rows(str(tmp_path / "gone.gguf"), "table", [0])

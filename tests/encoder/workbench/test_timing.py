"""The flags that `edgecache-encoder bench` prints must work in the simulator."""

import shlex

import numpy as np
import pytest
from edgecache import EncoderIdentity
from edgecache.encoder.workbench.timing import Times, choose_simulated_model
from edgecache.simulations.fleet_flags import load_fleet
from edgecache.simulations.parser import build_parser
from edgecache.simulations.scenario import Scenario

pytestmark = pytest.mark.soak


@pytest.mark.parametrize(
    ("spec", "shape", "size_bytes"),
    [
        ("dinov2-small?output=pooled", (1, 384), None),
        ("int8:my shelf?output=pooled", (1, 768), None),
        ("int8:org/name", (197, 768), 152_276),
        ("hf:my shelf", (197, 768), 152_276),
        ("onnx:logits.onnx", (1, 2), 256),
    ],
)
def test_flags_can_be_pasted(spec, shape, size_bytes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my shelf").mkdir()
    (tmp_path / "my shelf/config.json").write_text('{"model_type": "vit"}')
    (tmp_path / "my shelf/preprocessor_config.json").write_text('{"size": 224}')
    features = np.random.default_rng(0).normal(size=shape).astype(np.float32)
    model = choose_simulated_model(spec, EncoderIdentity.declared("shelf", "1"), [features])
    times = Times(encoder=spec, runtime="", device="", threads=1, images=3, encode_ms=0.0123, model=model)
    flags = times.format().rpartition("pass ")[2].removesuffix(" to edgecache-sim.")
    scenario = load_fleet(build_parser().parse_args(["cluster", *shlex.split(flags)]), Scenario())
    assert scenario.device_numbers == {"encode_ms": 0.012}
    if size_bytes is None:
        assert scenario.model == spec
    else:
        assert scenario.model_profile.payload_bytes == pytest.approx(size_bytes, rel=0.01)

"""An owner follows the manual's upgrade twice, with a tablet that has no encoder and a kiosk that is off meanwhile."""

import json
import re

import numpy as np
import pytest

from tests.system.nodes import until
from tests.system.scenarios.devices import guide

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]

FLAGS = "--cluster-key cluster.key --listen 0.0.0.0 --data-dir data --disk 32MiB"
FINGERPRINT = r"local~[0-9a-f]{8}"
PREPROCESSING = {"size": {"height": 32, "width": 32}, "image_mean": [0.5] * 3, "image_std": [0.5] * 3, "resample": 2}


def train(path, generation):
    """Write a model whose features all equal `generation`."""
    onnx = pytest.importorskip("onnx")
    text = f"""
        <ir_version: 8, opset_import: ["": 17]>
        shelf (float[1, 3, 32, 32] pixels) => (float[1, 3] features) <float value = {{{generation}}}> {{
            mean = ReduceMean <axes = [2, 3], keepdims = 0> (pixels)
            zeros = Sub(mean, mean)
            features = Add(zeros, value)
        }}"""
    onnx.save(onnx.parser.parse_model(text), path)


def install(device, generation):
    train(device.home / "shelf.onnx", generation)
    device.write("preprocessor_config.json", json.dumps(PREPROCESSING))
    start = device.start_node if device.node is None else device.restart_node
    start(f"{guide('encoders.md', 'edgecache-node --encoder onnx:shelf')} {FLAGS}")
    assert encode(device, "coffee") == generation


def encode(device, photo):
    device.succeed(f"edgecache encode docs/photos/{photo}.jpg -o features.npy")
    return round(float(np.load(device.home / "features.npy").mean()))


def test_model_is_retrained_twice(site):
    server, kiosk, tablet = map(site.add, ("server", "kiosk", "tablet"))
    site.share_key()
    tablet.start_node(f"edgecache-node --no-encoder {FLAGS}")
    install(server, 1)
    install(kiosk, 1)
    tablet.wait_for_members(3)
    assert encode(tablet, "rocket") == 1

    for generation in 2, 3:
        kiosk.stop_node()
        install(server, generation)
        tablet.wait_for_members(2)
        assert encode(tablet, "rocket") == generation
        status = server.succeed("edgecache status").stdout
        version = re.search(rf"^encoder +onnx:shelf@({FINGERPRINT}),", status, re.M)[1]
        command = guide("encoders.md", "edgecache invalidate").replace("int8:shelf", "onnx:shelf")
        done = server.succeed(re.sub(FINGERPRINT, version, command))
        assert f"onnx:shelf: {version} is accepted; refused: " in done.stdout
        assert len(re.findall(FINGERPRINT, done.stdout)) == generation

        kiosk.start_node()
        until(lambda: "have been invalidated" in kiosk.run("edgecache status").stdout, "the kiosk's refusal")
        assert [encode(kiosk, photo) for photo in ("coffee", "astronaut")] == [generation] * 2
        install(kiosk, generation)
        tablet.wait_for_members(3)
        assert "have been invalidated" not in kiosk.run("edgecache status").stdout
        assert len(tablet.json("edgecache ls")) == 3

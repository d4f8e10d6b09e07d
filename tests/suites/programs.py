"""Real programs whose encoders `edgecache run` finds by their layers. Their weights are random.

The warm pass must hit for each function or class, and must never miss.
"""

from pathlib import Path

import edgecache
import numpy as np
import pytest
import segment_anything
import timm
import torch
import torchvision
import ultralytics
from anomalib.models.image.patchcore.torch_model import PatchcoreModel
from edgecache.client.integrations.programs.tally import list_uncalled_models
from segment_anything.build_sam import _build_sam
from ultralytics.models.sam.build import build_mobile_sam
from ultralytics.utils.nms import TorchNMS

from tests.suites.plugin import RUN_DIRECTORY, record

ultralytics.settings.update(sync=False)

PHOTO = np.random.default_rng(0).integers(0, 256, (96, 128, 3), np.uint8)


@pytest.fixture(autouse=True)
def _inference():
    with torch.no_grad():
        yield


def test_segment_anything():
    predictor = segment_anything.SamPredictor(_build_sam(64, 2, 1, [1]))
    predictor.set_image(PHOTO)
    for output in predictor.predict(np.array([[40, 50]]), np.array([1])):
        record(torch.from_numpy(output))


class TestUltralytics:
    def test_sam(self, tmp_path):
        path = tmp_path / "mobile_sam.pt"
        torch.save(build_mobile_sam().state_dict(), path)
        [result] = ultralytics.SAM(str(path))(PHOTO, points=[40, 50], labels=[1], conf=0.0)
        record([result.boxes.data, result.masks and result.masks.data])

    def test_detector_is_named_in_the_summary_and_the_remedy_works(self, monkeypatch):
        monkeypatch.setattr(torchvision.ops, "nms", TorchNMS.nms)  # See tests/repair_torchvision.py.
        detector = ultralytics.YOLO("yolo11n.yaml")

        def detect():
            assert len(record(detector(PHOTO, imgsz=128, conf=1e-6)[0].boxes.data))

        detect()
        if RUN_DIRECTORY is not None:
            assert "Sequential" in list_uncalled_models(Path(RUN_DIRECTORY))
            edgecache.cached(detector.predictor.model.model)
        detect()
        detect()
        if RUN_DIRECTORY is not None:
            assert edgecache.cache_info(detector.predictor.model.model).hits


@pytest.mark.parametrize("name", ["resnet18", "mobilenet_v3_small", "efficientnet_b0", "swin_t"])
def test_torchvision(name):
    record(torchvision.models.get_model(name).eval()(torch.rand(1, 3, 64, 64)))


def test_torchvision_transformer():
    model = torchvision.models.VisionTransformer(64, 16, 2, 2, 64, 64).eval()
    model.heads = torch.nn.Identity()
    record(model(torch.rand(2, 3, 64, 64)))


@pytest.mark.parametrize("name", ["test_resnet", "test_convnext", "test_efficientnet", "test_vit"])
def test_timm_features_only(name):
    record(timm.create_model(name, features_only=True).eval()(torch.rand(2, 3, 160, 160)))


def test_patchcore():
    model = PatchcoreModel(["layer2", "layer3"], "resnet18", pre_trained=False).train()
    for _ in range(2):
        model(torch.rand(2, 3, 64, 64))
    model.subsample_embedding(0.1)
    record(model.memory_bank)
    record(model.eval()(torch.rand(2, 3, 64, 64)))

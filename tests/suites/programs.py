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
from edgecache.integrations.programs.tally import list_uncalled_models, read_total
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


class TestTraining:
    STEPS = {  # noqa: RUF012
        "sgd": lambda weights: torch.optim.SGD(weights, 0.001).step,
        "fused": lambda weights: torch.optim.AdamW(weights, fused=True).step,
        "compiled": lambda weights: torch.compile(torch.optim.SGD(weights, 0.001).step, backend="eager"),
    }

    @pytest.fixture
    def model(self):
        blocks = torchvision.models.regnet.BlockParams([1, 1], [32, 64], [32, 64], [1.0, 1.0], [2, 2])
        return torchvision.models.RegNet(blocks, num_classes=5)

    @staticmethod
    def count_lookups():
        if RUN_DIRECTORY is None:
            return 0
        total = read_total(Path(RUN_DIRECTORY))
        return total.hits + total.misses

    @pytest.mark.parametrize("how", STEPS)
    def test_trained_model_and_its_average_are_never_looked_up(self, model, how):
        lookups = self.count_lookups()
        average = timm.utils.ModelEmaV3(model, decay=0.5)
        step = self.STEPS[how](model.parameters())
        held_out = torch.rand(2, 3, 32, 32)
        for _ in range(3):
            for batch in torch.rand(20 if how == "compiled" else 2, 2, 3, 32, 32):
                with torch.enable_grad():
                    record(model.train()(batch).square().mean()).backward()
                step()
                model.zero_grad()
                average.update(model)
            record([model.eval()(held_out), average.module(held_out)])
        assert self.count_lookups() == lookups

    def test_frozen_backbone_under_a_training_head(self, model):
        whole = torch.nn.Sequential(model.requires_grad_(False), torch.nn.Linear(5, 2))
        step = self.STEPS["fused"](whole.parameters())
        for batch in 3 * list(torch.rand(6, 2, 3, 32, 32)):
            whole.train()
            model.eval()
            with torch.enable_grad():
                record(whole(batch).square().mean()).backward()
            step()
            whole.zero_grad()

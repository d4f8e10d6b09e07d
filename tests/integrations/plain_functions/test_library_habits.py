"""ultralytics and sentence-transformers hit, unless a call depends on earlier ones. `make test-libraries` runs this."""

import pytest

from tests.integrations.fake_client import FakeClient

from .programs import check_change, load, run

YOLO = """
import torch, torchvision
from ultralytics import YOLO
from ultralytics.utils.nms import TorchNMS
torchvision.ops.nms = TorchNMS.nms  # PyPI's operators do not load beside the CPU build of torch.
def start(seed):
    torch.manual_seed(seed)
    return YOLO("yolo11n.yaml")
model = start(0)
frame = lambda x: np.full((64, 32 * (1 + x % 2), 3), 30 * x, "uint8")
"""
DETECT = "embed = cached(lambda x: model(frame(x), imgsz=64, conf=0, max_det=3)[0].boxes.data.tolist())"
EMBED = "embed = cached(lambda x: model.embed(frame(x), imgsz=64)[0].tolist())"


@pytest.fixture
def ultralytics(tmp_path, monkeypatch):
    for name, value in {"OFFLINE": "1", "AUTOINSTALL": "false", "VERBOSE": "false", "CONFIG_DIR": tmp_path}.items():
        monkeypatch.setenv(f"YOLO_{name}", str(value))
    monkeypatch.chdir(tmp_path)
    pytest.importorskip("ultralytics")


@pytest.mark.usefixtures("ultralytics")
class TestUltralytics:
    def test_other_model_is_seen(self):
        check_change(YOLO + EMBED, "model = start(1)")

    def test_edit_of_the_predictors_copy_is_seen(self):
        embed = load(YOLO + EMBED, 0, FakeClient())
        before = embed(1)
        run("model.predictor.model.model.model[0].conv.bias.data += 1")
        assert embed(1) != before

    @pytest.mark.parametrize("call", [DETECT, EMBED], ids=["detect", "embed"])
    def test_frames_of_any_shape_hit_after_a_restart(self, call):
        client, results = FakeClient(), []
        for hits in 0, 4:
            embed = load(YOLO + call, 0, client)
            results.append(list(map(embed, range(4))))
            assert (embed.cache_info().hits, embed.cache_info().bypasses) == (hits, {})
        assert results[0] == results[1]

    def test_two_functions_share_one_model(self):
        client = FakeClient()
        source = YOLO + DETECT.replace("embed = cached(", "detect = cached(name='detect')(") + "\n" + EMBED
        for hits in 0, 3:
            embed = load(source + "\nembed.detect = detect", 0, client)
            for x in range(3):
                embed.detect(x)
                embed(x)
            assert (embed.detect.cache_info().hits, embed.cache_info().hits) == (hits, hits)

    def test_tracker_never_hits_and_is_not_to_be_ignored(self):
        client = FakeClient()
        call = "embed = cached(lambda x: len(model.track(frame(x), imgsz=64, persist=True, tracker='bytetrack.yaml')))"
        for _ in range(2):
            embed = load(YOLO + call, 0, client)
            for _ in range(3):
                embed(1)
            assert embed.cache_info().hits == 0
            assert "ignore" not in " ".join(embed.cache_info().bypasses)


def test_sentence_transformer_hits_without_eval():
    pytest.importorskip("sentence_transformers")
    source = """
        from sentence_transformers import SentenceTransformer
        model = SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2", device="cpu")
        embed = cached(lambda x: model.encode(f"photograph {x} shows a bus in a narrow street").tolist())"""
    check_change(source, "model.max_seq_length = 4")
    source += """
        class Search:
            def embed(self, x):
                return self.model.encode(f"photograph {x} shows a bus in a narrow street").tolist()
        search = Search()
        search.model = model
        embed = cached(search.embed)"""
    check_change(source, "model.max_seq_length = 4")

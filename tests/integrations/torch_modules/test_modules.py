"""Tests `cached` on torch modules other than vision-language models."""

from __future__ import annotations

import copy
import threading
from concurrent.futures import ThreadPoolExecutor

import edgecache
import pytest
import torch
import transformers
from edgecache.client.read_through import single_flight
from edgecache.integrations import statistics
from edgecache.integrations.torch_modules import call as module_call
from edgecache.integrations.torch_modules import inputs
from edgecache.integrations.torch_modules.random_draws import RandomDraws
from PIL import Image
from torch import nn

from tests.integrations.fake_client import FakeClient, settled
from tests.integrations.tiny_vlms import SIDE, VISION_CONFIG, WORDS
from tests.integrations.torch_modules.layer_calls import layer_calls
from tests.spies import isolate, watch

from .helpers import Net, images
from .helpers import inference as inference


def cached_copy(model, client=None):
    return edgecache.cached(copy.deepcopy(model), client=client or FakeClient())


MODELS = {
    "plain": Net,
    "nested output": lambda: Net(after=lambda x: {"levels": [x, x.double(), None], "best": x.flatten(1).max(1)}),
    "list of samples": lambda: Net(after=list),
    "batch on another axis": lambda: Net(after=lambda x: x.transpose(0, 1)),
    "attention": lambda: nn.Sequential(Net(), nn.Flatten(2), nn.TransformerEncoderLayer(16, 2, 16, batch_first=True)),
    "recurrent": lambda: nn.Sequential(Net(), nn.Flatten(2), nn.LSTM(16, 4, batch_first=True)),
    "dinov2": lambda: transformers.Dinov2Model(transformers.Dinov2Config(**VISION_CONFIG)),
    "resnet": lambda: transformers.ResNetModel(transformers.ResNetConfig(hidden_sizes=[8], depths=[1])),
    "wrapped siglip": lambda: nn.Sequential(
        transformers.SiglipVisionModel(transformers.SiglipVisionConfig(**VISION_CONFIG))
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", MODELS)
def test_second_copy_computes_only_new_images(kind):
    plain, client = MODELS[kind]().eval(), FakeClient()
    first, second = cached_copy(plain, client), cached_copy(plain, client)
    expected = plain(images(1, 2, 3))
    torch.testing.assert_close(first(images(1, 2, 3)), expected, rtol=0, atol=0)
    settled()
    with layer_calls(next(layer for layer in second.modules() if isinstance(layer, nn.Conv2d))) as calls:
        hit = second(images(1, 2, 3))
        for seeds in ([3, 4, 1, 4], [2]):
            torch.testing.assert_close(second(images(*seeds)), plain(images(*seeds)))
    torch.testing.assert_close(hit, expected, rtol=0, atol=0)
    info = edgecache.cache_info(second)
    assert (type(hit), calls, info.hits, info.misses, info.bypasses) == (type(expected), [1], 6, 2, {})


@pytest.mark.slow
@pytest.mark.parametrize(
    "mix",
    [
        lambda x: x - x.mean(0),
        lambda x: x + 1e-5 * x.mean(0),
        lambda x: x / x.max(),
        lambda x: x / 255 if x.max() > 1 else x,
        lambda x: x.cumsum(0),
        lambda x: x.flip(0).cumsum(0).flip(0),
        lambda x: x.flip(0),
        lambda x: x * len(x),
        lambda x: x.view(3, 3, SIDE, SIDE),
    ],
)
def test_dependent_samples_are_cached_per_call(mix):
    plain = Net(mix)
    model = cached_copy(plain)
    for seeds in ([1, 2, 3], [3, 4, 1], [1, 2, 3]):
        assert torch.equal(model(images(*seeds)), plain(images(*seeds)))
    info = edgecache.cache_info(model)
    assert (info.hits, info.misses) == (1, 2)


def test_exceeding_the_sample_and_layout_limits_keeps_results_correct(monkeypatch):
    monkeypatch.setattr(inputs, "SAMPLES_MAX", 2)
    monkeypatch.setattr(module_call, "LAYOUTS_MAX", 1)
    model = cached_copy(nn.Tanh().eval())
    for pixels in [images(1, 2, 3), images(1, 2), images(1, 2).double()] * 2:
        assert torch.equal(model(pixels), pixels.tanh())
    assert edgecache.cache_info(model).hits == 1 + 2 + 2


class Accumulator(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("total", torch.zeros(1))

    def forward(self, x):
        self.total.data += 1
        return x + self.total


@pytest.mark.parametrize(
    ("build", "reason"),
    [
        (lambda: Net(lambda x: x + torch.rand(1)), "random numbers"),
        (lambda: Net(lambda x: x.mul_(2)), "modifies its arguments"),
        (lambda: Net(Accumulator()), "changed its own state"),
        (lambda: Net(nn.BatchNorm2d(3)).train(), "running statistics"),
        (lambda: Net(nn.Dropout()).train(), "random numbers"),
    ],
)
def test_impure_call_runs_once_and_is_not_stored(caplog, build, reason):
    plain, client = build(), FakeClient()
    model = cached_copy(plain, client)
    for _ in range(2):
        with torch.random.fork_rng():
            expected = plain(images(1, 2))
        assert torch.equal(model(images(1, 2)), expected)
    settled()
    [(message, count)] = edgecache.cache_info(model).bypasses.items()
    assert reason in message
    assert (count, len(caplog.records), client.stored) == (2, 1, {})


def test_gradients_reach_the_input_of_a_frozen_model():
    model, pixels = cached_copy(Net().requires_grad_(False)), images(1)
    with torch.enable_grad():
        model(pixels), model(pixels)
        model(pixels.requires_grad_()).sum().backward()
    assert pixels.grad is not None
    assert edgecache.cache_info(model).hits == 1


def test_caller_may_modify_results():
    model = cached_copy(Net())
    expected = Net.forward(model, images(1))
    model(images(1)).zero_()
    model(images(1)).zero_()
    assert torch.equal(model(pixel_values=images(1)), expected)
    assert edgecache.cache_info(model).hits == 2


def test_errors_of_the_model_reach_the_caller():
    model = cached_copy(Net())
    model(images(1))
    with pytest.raises(RuntimeError, match="channels"):
        model(torch.ones(1, 5, SIDE, SIDE))
    with pytest.raises(TypeError, match="multiple values"):
        model(images(1), pixel_values=images(1))


def test_threads_can_share_a_model():
    plain = Net().requires_grad_(False)
    model, batches = cached_copy(plain), [images(seed % 5, seed % 3) for seed in range(30)]
    with ThreadPoolExecutor(4) as threads:
        torch.testing.assert_close(list(threads.map(model, batches)), list(map(plain, batches)))
    assert not edgecache.cache_info(model).bypasses


def test_clip_reuses_an_image_with_other_texts():
    plain = transformers.CLIPModel(transformers.CLIPConfig(text_config=WORDS, vision_config=VISION_CONFIG)).eval()
    model = cached_copy(plain)
    model.get_image_features(pixel_values=images(1))
    for text in ([[1, 5, 2]], [[1, 6, 2]]):
        inputs = {"input_ids": torch.tensor(text), "pixel_values": images(1)}
        assert torch.equal(model(**inputs).logits_per_image, plain(**inputs).logits_per_image)
    assert edgecache.cache_info(model).hits == 2


def test_attention_implementation_is_part_of_the_key():
    model = cached_copy(MODELS["dinov2"]().eval())
    for implementation in ("sdpa", "eager", "sdpa"):
        model.set_attn_implementation(implementation)
        model(images(1))
    assert edgecache.cache_info(model).misses == 2


def test_pipeline_is_cached():
    processor = transformers.ViTImageProcessorPil(size={"height": SIDE, "width": SIDE})
    pipeline = transformers.pipeline("image-feature-extraction", MODELS["dinov2"]().eval(), image_processor=processor)
    photo = Image.radial_gradient("L").convert("RGB")
    expected = pipeline(photo)
    assert edgecache.cached(pipeline, client=FakeClient())(photo) == pipeline(photo) == expected
    assert edgecache.cache_info(pipeline).hits == 1


@pytest.mark.filterwarnings("ignore")
def test_quantized_weights_are_part_of_the_key():
    client = FakeClient()
    for _ in range(2):
        plain = torch.ao.quantization.quantize_dynamic(nn.Sequential(nn.Linear(SIDE, 4))).eval()
        model = cached_copy(plain, client)
        assert all(torch.equal(model(images(1)), plain(images(1))) for _ in range(2))
        assert edgecache.cache_info(model).hits == 1
        settled()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "convert",
    [
        lambda model: torch.jit.trace(model, images(1)),
        torch.fx.symbolic_trace,
        pytest.param(lambda model: torch.export.export(model, (images(1),)).module(), marks=pytest.mark.soak),
        lambda model: torch.compile(model, backend="eager", fullgraph=True),
    ],
)
def test_cached_result_is_not_baked_into_a_graph(convert):
    plain = nn.Sequential(nn.Conv2d(3, 4, 7)).eval()
    model = cached_copy(plain)
    model(images(1))
    assert torch.equal(convert(model)(images(2)), plain(images(2)))


def set_compute_time(monkeypatch, compute_s):
    """Make every miss appear to take exactly `compute_s`."""
    store = module_call.ModuleCall.store

    def store_with_stopped_clock(call, result, started):
        with monkeypatch.context() as patch:
            isolate(patch, module_call, "time").perf_counter = lambda: started + compute_s
            store(call, result, started)

    monkeypatch.setattr(module_call.ModuleCall, "store", store_with_stopped_clock)


def test_model_that_is_faster_than_a_lookup_is_still_cached(monkeypatch, caplog):
    monkeypatch.setattr(statistics, "WINDOW", 2)
    set_compute_time(monkeypatch, 0.0)
    model = cached_copy(Net())
    for seed in 2 * [*range(5)]:
        model(images(seed))
    assert (edgecache.cache_info(model).hits, caplog.text.count("more than it saves")) == (5, 1)


def test_time_saved_comes_from_the_device_that_computed(monkeypatch):
    set_compute_time(monkeypatch, 2000.0)
    plain, client = Net(), FakeClient()
    cached_copy(plain, client)(images(1, 2))
    settled()
    model = cached_copy(plain, client)
    model(images(2))
    assert edgecache.cache_info(model).saved_s == pytest.approx(1000, rel=0.1)


def test_misuse_is_reported():
    with pytest.raises(edgecache.InvalidValue, match="it is not cached"):
        edgecache.cache_info(Net())
    with pytest.raises(edgecache.InvalidValue, match="are for functions"):
        edgecache.cached(Net(), batched=True)
    with pytest.raises(edgecache.InvalidValue, match="both are needed"):
        edgecache.cached(Net(), name="net")
    with pytest.raises(edgecache.InvalidValue, match="expected a SyncClient"):
        edgecache.cached(Net(), client="localhost")


@pytest.mark.parametrize("is_layout_known", [False, True])
def test_simultaneous_calls_run_the_model_once(monkeypatch, is_layout_known):
    model, is_waiting = cached_copy(Net()), threading.Event()
    if is_layout_known:
        model(images(8, 9))
    for name in ("WAIT_MARGIN_S", "FIRST_LOCAL_WAIT_S"):
        monkeypatch.setattr(single_flight, name, 30)
    watch(monkeypatch, single_flight.Flight, "wait").side_effect = lambda flight: is_waiting.set()
    watch(monkeypatch, RandomDraws, "check").side_effect = lambda _: is_waiting.wait(30)  # The first call stays open.
    batch, before = images(1, 2), edgecache.cache_info(model).misses
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(torch.no_grad()(model), [batch, batch])
    assert torch.equal(first, second)
    assert (edgecache.cache_info(model).misses - before, edgecache.cache_info(model).hits) == (2, 2)

"""`gguf:` encoders in this process. `make test-kiosk` runs these tests."""

import io
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from edgecache.encoder.allotment import Allotment, Canceled, use_allotment
from edgecache.encoder.load import load
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import EncoderUnavailable, InvalidValue, UndecodableImage
from edgecache.protocol.keys import FeatureKey
from edgecache.protocol.noted_arrays import get_note
from PIL import Image

from tests.small_vlm import draw_png

pytest.importorskip("llama_cpp", reason="`make test-kiosk` runs this")
from edgecache.encoder.models import gguf_encoder
from edgecache.encoder.runtimes.mtmd import Tower

from tests.gguf_models import CONTROLS, SMALL, save_language_model, save_model, save_tower

PHOTO = draw_png(160, 96)


def encode(encoder, file=PHOTO):
    (outcome,) = encoder.encode_batch([file])
    return outcome


def count_tokens(features):
    pieces = json.loads(get_note(features)["layout"])["pieces"]
    return sum(piece["tokens"] for piece in pieces if isinstance(piece, dict))


def test_each_stream_has_its_own_row_and_scale(tmp_path):
    encoder = load(save_model(tmp_path, "qwen3vl"))
    features = encode(encoder)
    assert features.shape == (4 * count_tokens(features), SMALL.width)
    stored = payloads.encode(features, FeatureKey(bytes(32), encoder.identity))
    streams, errors = (values.reshape(-1, 4, SMALL.width) for values in (features, stored.array() - features))
    sizes = np.linalg.norm(streams, axis=(0, 2))
    assert (stored.codec.label, sizes.max() > 10 * sizes.min()) == ("int8", True)
    assert (np.linalg.norm(errors, axis=(0, 2)) < 0.01 * sizes).all()


def test_features_depend_on_neither_earlier_images_nor_other_threads(tmp_path):
    encoder = load(save_model(tmp_path, "lfm2"), threads=2)
    files = [draw_png(100 + 70 * seed, 300, seed) for seed in range(6)]
    expected = [encode(encoder, file) for file in reversed(files)][::-1]
    with ThreadPoolExecutor(4) as pool:
        for ours, theirs in zip(pool.map(lambda file: encode(encoder, file), files), expected, strict=True):
            assert np.array_equal(ours, theirs)
            assert get_note(ours) == get_note(theirs)


def test_file_is_decoded_as_for_any_encoder(tmp_path):
    encoder = load(save_model(tmp_path, "qwen2vl"))
    image = Image.open(io.BytesIO(PHOTO))
    exif = Image.Exif()
    exif[0x0112] = 6  # The camera was turned.
    turned = io.BytesIO()
    image.transpose(Image.Transpose.ROTATE_90).save(turned, "WEBP", lossless=True, exif=exif)
    upright, cut, text, expected = encoder.encode_batch([turned.getvalue(), PHOTO[:60], b"no image", PHOTO])
    assert np.array_equal(upright, expected)
    assert (type(cut), type(text)) == (UndecodableImage, UndecodableImage)


@pytest.mark.parametrize("family", ["qwen3vl", "lfm2", "hunyuan"])
@pytest.mark.parametrize("size", [(1, 1), (1000, 750), (30_000, 2), (3, 5000)])
def test_no_image_exceeds_max_tokens(tmp_path, family, size):
    encoder = load(save_model(tmp_path, family) + "&max_tokens=300")
    features = encode(encoder, draw_png(*size))
    assert count_tokens(features) <= 300
    assert size != (1000, 750) or count_tokens(features) > 200


@pytest.mark.parametrize(("family", "limit"), [("gemma3", 15), ("internvl", 15), ("lfm2", 8)])
def test_max_tokens_that_the_model_cannot_keep_is_refused(tmp_path, family, limit):
    with pytest.raises(InvalidValue, match="max_tokens"):
        load(save_model(tmp_path, family) + f"&max_tokens={limit}")


def test_fingerprint_covers_the_tower_the_model_and_the_limit_but_not_its_other_weights(tmp_path):
    def identify(model, tower, options=""):
        return load(f"gguf:{model}?mmproj={tower}{options}").identity

    model = save_language_model(tmp_path / "model.gguf", "qwen2vl")
    tower = save_tower(tmp_path / "mmproj.gguf", "qwen2vl")
    first = identify(model, tower)
    assert first.name == "gguf:model"
    other_weights = save_language_model(tmp_path / "shallow.gguf", "qwen2vl", replace(SMALL, layers=2))
    assert identify(other_weights, tower, "&name=model") == first
    others = [
        identify(model, save_tower(tmp_path / "tuned.gguf", "qwen2vl", seed=1)),
        identify(save_language_model(tmp_path / "other.gguf", "qwen2vl", seed=1), tower),
        identify(
            save_language_model(tmp_path / "ids.gguf", "qwen2vl", controls=[*CONTROLS[:3], *CONTROLS[:2:-1]]), tower
        ),
        identify(model, tower, "&max_tokens=100"),
    ]
    assert len({identity.fingerprint for identity in (first, *others)}) == 5


@pytest.mark.parametrize("part", ["model", "tower"])
@pytest.mark.parametrize("share", [0, 0.001, 0.01, 0.5, 0.999])
def test_truncated_file_is_named(tmp_path, part, share):
    spec = save_model(tmp_path, "qwen3vl")
    path = tmp_path / ("qwen3vl.gguf" if part == "model" else "qwen3vl-mmproj.gguf")
    path.write_bytes(path.read_bytes()[: int(share * path.stat().st_size)])
    with pytest.raises(InvalidValue, match=rf"^{path} .*[Dd]ownload it again"):
        load(spec)


def test_wrong_files_are_refused_with_their_cause(tmp_path):
    model = save_language_model(tmp_path / "model.gguf", "qwen2vl")
    tower = save_tower(tmp_path / "mmproj.gguf", "qwen2vl")
    wide = save_tower(tmp_path / "wide.gguf", "qwen2vl", replace(SMALL, width=96))
    plain = save_language_model(tmp_path / "plain.gguf", "lfm2", controls=[f"<{n}>" for n in range(len(CONTROLS))])
    (tmp_path / "pointer.gguf").write_text("version https://git-lfs.github.com/spec/v1\n")
    for first, second, cause in [
        (tower, model, "Name the language model before"),
        (model, model, "does not load as the vision tower"),
        (model, wide, "mismatch between text model"),
        (plain, tower, "lacks the tokens"),
        (plain, save_tower(tmp_path / "lfm2.gguf", "lfm2"), "lacks the tokens"),
        (model, tmp_path / "pointer.gguf", "git lfs pull"),
        (tmp_path, tower, "Is a directory"),
        (Path(tmp_path, "gone.gguf"), tower, "No such file"),
    ]:
        with pytest.raises(InvalidValue, match=cause):
            load(f"gguf:{first}?mmproj={second}")


def test_tower_that_pads_by_position_is_refused(tmp_path):
    with pytest.raises(InvalidValue, match="depend on the text before them"):
        load(save_model(tmp_path, "deepseek"))


def test_tower_that_changes_during_the_load_gets_no_identity(tmp_path, monkeypatch):
    spec = save_model(tmp_path, "qwen2vl")
    hash_file = gguf_encoder.hash_file

    def replace_then_hash(path):
        Path(save_tower(tmp_path / "new.gguf", "qwen2vl", seed=1)).replace(path)
        return hash_file(path)

    monkeypatch.setattr(gguf_encoder, "hash_file", replace_then_hash)
    with pytest.raises(OSError, match="has changed"):
        load(spec)


def test_device_is_chosen_or_refused(tmp_path, monkeypatch, caplog):
    spec = save_model(tmp_path, "qwen2vl")
    monkeypatch.setattr(gguf_encoder, "find_gpu", lambda: None)
    assert load(spec, device="auto").device == "cpu"
    with pytest.raises(EncoderUnavailable, match="a build of llama-cpp-python"):
        load(spec, device="cuda")
    monkeypatch.setattr(gguf_encoder, "find_gpu", lambda: "cuda")
    assert [load(spec, device=device).device for device in ("auto", "cuda", "cpu")] == ["cuda", "cuda", "cpu"]

    def load_only_on_cpu(*arguments, use_gpu):
        if use_gpu:
            raise InvalidValue("out of memory")
        return Tower(*arguments, use_gpu=False)

    monkeypatch.setattr(gguf_encoder, "Tower", load_only_on_cpu)
    assert (load(spec, device="auto").device, "out of memory" in caplog.text) == ("cpu", True)
    with pytest.raises(InvalidValue, match="out of memory"):
        load(spec, device="cuda")


def test_canceled_encode_stops_the_tower_and_leaves_it_usable(tmp_path, monkeypatch):
    encoder = load(save_model(tmp_path, "qwen2vl", replace(SMALL, tower_layers=12)))
    expected = encode(encoder)
    allotment = Allotment()
    pauses = []
    read_clock = time.monotonic

    def cancel_at_a_pause():
        if threading.current_thread().name.startswith("runs-tower"):
            pauses.append(None)
            if len(pauses) == 3:
                while allotment.interrupt is None:
                    time.sleep(0.001)
                allotment.cancel()
        return read_clock()

    monkeypatch.setattr(time, "monotonic", cancel_at_a_pause)
    with use_allotment(allotment), pytest.raises(Canceled):
        encode(encoder)
    assert len(pauses) == 3
    assert np.array_equal(encode(encoder), expected)
    assert len(pauses) > 20


@pytest.mark.parametrize(("silence_max_s", "is_reported"), [(600, True), (0, False)])
def test_long_operation_counts_as_progress_until_it_counts_as_hung(tmp_path, monkeypatch, silence_max_s, is_reported):
    encoder = load(save_model(tmp_path, "qwen2vl"))
    reports = []
    run = Tower.encode
    monkeypatch.setattr(Tower, "encode", lambda *arguments: time.sleep(1) or run(*arguments))
    monkeypatch.setattr(gguf_encoder, "SILENCE_MAX_S", silence_max_s)
    with use_allotment(Allotment(on_progress=lambda: reports.append(None))):
        encode(encoder)
    assert (len(reports) > 1) == is_reported  # The first report follows the decoding.

"""Tests the arguments and results that ordinary code gives a cached function."""

import argparse
import enum
import io
import os
import pickle
import shutil
import sys
import tempfile
import types
from collections import UserDict
from pathlib import Path

import cloudpickle
import edgecache
import numpy as np
import pytest
import torch
from edgecache.client.call_keys import image_arguments as sources
from edgecache.integrations.plain_functions import keys as function_keys
from PIL import Image

from tests.integrations.fake_client import FakeClient, settled
from tests.spies import isolate

from .helpers import bypasses, wrap
from .helpers import environment as environment

OPTIONS = {"name": "model", "version": "1"}


@pytest.fixture(autouse=True)
def photo(environment):
    os.mkdir("shelf")
    Image.fromarray(np.random.default_rng(0).integers(0, 255, (48, 64, 3), np.uint8)).save("shelf/sku-17.jpg")
    os.mkdir("aisle")
    shutil.copy("shelf/sku-17.jpg", "aisle/sku-42.png")
    return "shelf/sku-17.jpg"


def counts(function):
    info = edgecache.cache_info(function)
    return info.misses, info.hits


@pytest.mark.parametrize(
    "part",
    [
        lambda path: {"id": path.stem},
        lambda path: path.parent.name.upper(),
        lambda path: int(path.stem[4:]),
        lambda path: path.suffix[1:].encode(),
        lambda path: {path.stem: 0.5},
        lambda path: np.array([path.stem]),
        lambda path: torch.tensor([int(path.stem[4:])]),
        lambda path: path.resolve(),
    ],
)
@pytest.mark.parametrize("factory", [Path, Image.open, lambda path: io.FileIO(path)])
def test_result_with_part_of_a_path_is_reused_only_for_that_path(photo, part, factory):
    embed, _ = wrap(
        lambda image: part(Path(image if isinstance(image, Path) else vars(image).get("filename") or image.name))
    )
    for path in 2 * [photo, "aisle/sku-42.png"]:
        argument = factory(path)
        assert repr(embed(argument)) == repr(part(Path(path)))
        getattr(argument, "close", int)()
    assert counts(embed) == (2, 2)


def test_unrelated_text_is_shared_between_copies(photo):
    embed, _ = wrap(lambda _: {"label": "zebra"})
    embed(photo), embed("aisle/sku-42.png")
    assert counts(embed) == (1, 1)


def test_draft_works_as_without_the_cache(photo):
    embed, _ = wrap(lambda image: (image.draft("RGB", (16, 12)), np.asarray(image).shape)[1])
    for is_loaded in 2 * [False, True]:
        with Image.open(photo) as image:
            if is_loaded:
                image.load()
            assert embed(image) == ((48, 64, 3) if is_loaded else (12, 16, 3))
    assert counts(embed) == (2, 2)


def test_image_hits_after_being_decoded_but_not_after_being_edited(photo):
    embed, _ = wrap(lambda image: image.getpixel((0, 0)))
    with Image.open(photo) as image:
        embed(image), embed(image)
        image.putpixel((0, 0), (1, 2, 3))
        assert embed(image) == (1, 2, 3)
    assert counts(embed) == (2, 1)


def test_frames_of_one_file_are_distinct():
    Image.new("RGB", (8, 8)).save("two.jpg", "MPO", save_all=True, append_images=[Image.new("RGB", (8, 8), "white")])
    embed, _ = wrap(lambda image: image.getpixel((0, 0)))
    for frame in (0, 1, 0, 1):
        with Image.open("two.jpg") as image:
            image.seek(frame)
            assert embed(image) == 3 * (255 * frame,)
    assert counts(embed) == (2, 2)


class Upload:
    def __init__(self, data):
        self.file, self.filename = tempfile.SpooledTemporaryFile(), "upload.jpg"  # noqa: SIM115
        self.file.write(data)
        self.file.seek(0)

    def read(self, size):
        return self.file.read(size)

    def close(self):
        self.file.close()


@pytest.mark.parametrize("factory", [io.BytesIO, Upload])
def test_hit_leaves_a_file_where_the_function_would(factory):
    embed, _ = wrap(lambda file: file.read(2))
    for _ in range(2):
        file = factory(b"wxyz")
        assert [embed(file), embed(file)] == [b"wx", b"yz"]
        file.close()
    assert counts(embed) == (2, 2)


def test_write_that_leaves_the_timestamps_alone_is_noticed(monkeypatch):
    Path("frame.jpg").write_text("old")
    status = Path("frame.jpg").stat()
    isolate(monkeypatch, sources, "os").fstat = lambda descriptor: status
    monkeypatch.setattr(sources, "FILES_MAX", 1)
    embed, _ = wrap(lambda path: Path(path).read_text())
    for text in ("red", "tan", "red"):
        Path("frame.jpg").write_text(text)
        assert embed("frame.jpg") == text


def test_word_that_names_a_directory_hits_until_the_directory_changes(monkeypatch):
    embed, _ = wrap(os.listdir)
    embed("shelf"), embed("shelf")
    Path("shelf/new").touch()
    assert (len(embed("shelf")), counts(embed)) == (2, (2, 1))
    monkeypatch.setattr(function_keys, "DIRECTORY_ENTRIES_MAX", 1)
    embed("shelf")
    assert "use key=" in bypasses(embed)


def test_defaults_are_applied_and_ignored_arguments_are_not_in_the_key():
    client, model = FakeClient(), object()

    def define(default):
        @edgecache.cached(**OPTIONS, client=client, ignore="log")
        @torch.no_grad()
        def embed(image, size=default, log=None, model=model):
            return size

        return embed

    embed = define(224)
    assert [embed(b"a"), embed(b"a", 224, print), embed(model=model, size=224, image=b"a"), embed(b"a", 1)] == [
        224
    ] * 3 + [1]
    assert (counts(embed), define(336)(b"a")) == ((2, 2), 336)


@pytest.mark.parametrize("options", [{"ignore": 1}, {"key": "id"}, {"key": id, "ignore": "x"}])
def test_invalid_key_options_are_rejected(options):
    with pytest.raises(edgecache.InvalidValue, match="expected"):
        edgecache.cached(lambda x: x, **OPTIONS, client=FakeClient(), **options)


def test_key_identifies_each_input_of_a_batch():
    embed, calls = wrap(lambda urls, session: [len(url) for url in urls], batched=True, key=lambda url, session: url)
    embed(["http://a"], object())
    assert (embed(["http://bb", "http://a"], object()), calls[-1]) == ([9, 8], ["http://bb"])


def test_methods_are_keyed_by_the_state_of_their_instance():
    class Model:
        def __init__(self, scale, session=None):
            self.scale, self.session = scale, session

        @edgecache.cached(**OPTIONS, client=FakeClient(), batched=True)
        def embed(self, batch):
            return [self.scale * item + (self.session.bias.item() if self.session else 0) for item in batch]

    assert [Model(2).embed([1]), Model(2).embed([1, 2]), Model(3).embed([1])] == [[2], [2, 4], [3]]
    model = Model(0, torch.nn.Linear(1, 1).eval())
    for bias in (1, 1, 2):
        model.session.bias.data.fill_(bias)
        assert model.embed([1]) == [bias]
    assert counts(Model.embed) == (5, 2)


class Color(enum.Enum):
    RED = 1


@pytest.mark.parametrize(
    "result",
    [
        Color.RED,
        Image.new("RGB", (2, 2), "red").convert("P"),
        UserDict(a=[1.5]),
        types.SimpleNamespace(a={1}),
        Path("z"),
    ],
)
def test_result_types_survive(result):
    embed, _ = wrap(lambda _: result)
    embed(1), settled()
    assert (embed(1), type(embed(1)), counts(embed)) == (result, type(result), (1, 2))


@pytest.mark.slow
def test_pydantic_models_are_arguments_and_results(monkeypatch):
    box = pytest.importorskip("pydantic").create_model("Box", __module__=__name__, x=(int, 0), y=(int, 0))
    monkeypatch.setitem(globals(), "Box", box)
    embed, _ = wrap(lambda value: value)
    assert [embed(box(x=x)).model_dump(exclude_unset=True) for x in (1, 2, 1)] == [{"x": 1}, {"x": 2}, {"x": 1}]
    assert counts(embed) == (2, 1)


def test_gradient_mode_matters_only_to_tensors():
    embed, _ = wrap()
    with torch.no_grad():
        embed(b"a")
    embed(b"a")
    assert counts(embed) == (1, 1)


def test_function_of_a_script_is_sent_by_code_only_with_cloudpickle(monkeypatch):
    monkeypatch.setitem(sys.modules, "__main__", script := types.ModuleType("__main__"))
    exec("def embed(x): return x + 1", vars(script))  # noqa: S102
    script.embed = edgecache.cached(script.embed, **OPTIONS, client=FakeClient(), key=lambda x: x)
    assert pickle.loads(pickle.dumps(script.embed))(1) == 2  # noqa: S301
    data = cloudpickle.dumps(script.embed)
    del script.embed
    assert pickle.loads(data)(1) == 2  # noqa: S301


def test_other_attributes_of_an_upload_count():
    embed, _ = wrap(lambda upload: upload.size)
    for size in (1, 2, 1):
        upload = Upload(b"a")
        upload.size, upload.filename = size, "a\0b"
        assert embed(upload) == size
        upload.close()
    assert counts(embed) == (2, 1)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("exif", [b"Exif\0\0garbage!", b"Exif\0\0II*\0\x08\0\0\0\x09\0\x12\x01"])
@pytest.mark.parametrize("prepare", [lambda image: image, lambda image: image.convert("L")])
def test_malformed_exif_does_not_prevent_caching(exif, prepare):
    Image.new("RGB", (8, 8)).save("bad.jpg", exif=exif)
    embed, _ = wrap()
    for _ in range(2):
        with Image.open("bad.jpg") as image:
            embed(prepare(image))
    assert counts(embed) == (1, 1)


def create_holder(held, compute):
    class Holder:
        @edgecache.cached(**OPTIONS, client=FakeClient())
        def embed(self, number):
            return compute(self.held, number)

    holder = Holder()
    holder.held = held
    return holder


def test_namespace_of_an_instance_counts_by_its_attributes():
    holder = create_holder(argparse.Namespace(), lambda args, number: args.scale * number)
    for scale in (1, 5, 1):
        holder.held.scale = scale
        assert holder.embed(2) == 2 * scale
    assert counts(holder.embed) == (2, 1)


@pytest.mark.parametrize("flaw", ["training mode", "forward hook"])
def test_instance_whose_model_has_no_fingerprint_bypasses_the_cache(flaw):
    holder = create_holder(torch.nn.Linear(1, 1), lambda _, number: number)
    if flaw == "forward hook":
        holder.held.eval().register_forward_hook(lambda *_: None)
    holder.embed(1), holder.embed(1)
    assert counts(holder.embed) == (0, 0)
    assert flaw in bypasses(holder.embed)


def test_result_that_repeats_a_path_keeps_its_type(photo):
    embed, _ = wrap(lambda path: {"path": path})
    for path in (photo, Path(photo)) * 2:
        assert embed(path) == {"path": path}
        settled()
    assert counts(embed) == (2, 2)


def test_warnings_about_unsupported_types_have_a_remedy():
    embed, _ = wrap(lambda _: 1j)
    embed(object()), embed(1)
    assert "type object; pass key= or ignore=" in bypasses(embed)
    assert "return numpy.complex128(value)" in bypasses(embed)

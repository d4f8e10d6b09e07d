import shutil

import pytest
from edgecache.encoder.hub.model import Model
from edgecache.encoder.load import load, load_reference
from edgecache.encoder.naming import derive_name
from edgecache.encoder.spec import TINY_PREPROCESSING, TINY_SHAPE, Spec

from tests.encoder.models.helpers import saved


@pytest.mark.parametrize(
    ("spec", "name"),
    [
        ("int8:./shelf", "int8:shelf"),
        ("int8:shelf/", "int8:shelf"),
        ("hf:current?output=pooled", "hf:shelf?output=pooled"),
        ("hf:current?output=pooled&name=door", "hf:door?output=pooled"),
        ("int8:./gone?name=door", "int8:door"),
        ("onnx:model.onnx?name=door.v2", "onnx:door.v2"),
        ("hf:./shelf @2", "hf:shelf--2"),
        ("hf:team/shelf", "hf:team/shelf"),
        ("int8:team/shelf@v2?output=projected", "int8:team/shelf?output=projected"),
        ("onnx:exports/shelf.v2.onnx", "onnx:shelf.v2"),
        ("vit:étagère.safetensors", "vit:-tag-re"),
        (f"hf:./{'x' * 250}?output=pooled", f"hf:{'x' * 183}?output=pooled"),
    ],
)
def test_name_follows_from_the_spec(spec, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shelf").mkdir()
    (tmp_path / "current").symlink_to("shelf")
    assert derive_name(Spec.parse(spec)) == name


@pytest.mark.slow
def test_pinned_hub_model_keeps_its_name_beside_a_directory_of_that_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "team/shelf").mkdir(parents=True)
    description = Model(tmp_path, "team/shelf", "a" * 40).describe([], TINY_PREPROCESSING, TINY_SHAPE)
    assert description.identity.name == derive_name(Spec.parse(f"hf:team/shelf@{'a' * 40}")) == "hf:team/shelf"


def test_named_directory_has_the_identity_of_a_copy(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    shutil.copytree(saved("clip", tmp_path / "v2"), "shelf")
    for kind in ("hf", "int8"):
        for output in ("", "?output=pooled", "?output=projected"):
            named = load_reference(f"{kind}:v2?name=shelf{output.replace('?', '&')}")
            assert named.identity == load_reference(f"{kind}:./shelf{output}").identity


@pytest.mark.parametrize(
    ("source", "advice"),
    [
        ("current?output=pooled", "'int8:current?output=pooled&name=NAME'"),
        ("货架", "'int8:货架?name=NAME'"),
        ("current?name=shelf", ""),
        ("v2/", ""),
    ],
)
def test_name_is_suggested_for_a_link_or_replaced_characters(source, advice, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    shutil.copytree(saved("vit", tmp_path / "v2"), "货架")
    (tmp_path / "current").symlink_to("v2")
    load(f"int8:{source}")
    assert caplog.text.partition("use --encoder ")[2].partition("\n")[0] == advice

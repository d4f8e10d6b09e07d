import pytest
from edgecache.encoder.naming import derive_name
from edgecache.encoder.spec import Spec


@pytest.mark.parametrize(
    ("spec", "name"),
    [
        ("int8:./shelf", "int8:shelf"),
        ("int8:shelf/", "int8:shelf"),
        ("hf:current?output=pooled", "hf:shelf?output=pooled"),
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

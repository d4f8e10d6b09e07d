"""Models of an outdated library run uncached, with one line that says so."""

import sys

import edgecache
import pytest
import torch
import transformers as t
from edgecache.integrations.programs.tally import read_total
from edgecache.integrations.programs.torch_models import cache_model
from edgecache.integrations.torch_modules.cached_method import find_cached_methods

from tests.integrations.fake_client import FakeClient
from tests.integrations.tiny_vlms import VISION_CONFIG
from tests.integrations.torch_modules.helpers import Net, images, inference  # noqa: F401


def vit():
    return t.ViTModel(t.ViTConfig(**VISION_CONFIG)).eval()


@pytest.mark.parametrize(
    ("build", "library", "version", "is_cached"),
    [
        (Net, "torch", "2.3.1+cpu", False),
        (Net, "torch", "2.4.0a0+3bcc3cddb5.nv24.07", True),
        (Net, "torch", "2.10.0", True),
        (Net, "transformers", "4.40.1", True),
        (vit, "transformers", "4.40.1", False),
        (vit, "transformers", "4.57.0.dev0", True),
    ],
)
def test_floor_applies_only_to_the_libraries_of_the_model(build, library, version, is_cached, monkeypatch, caplog):
    model = build()
    monkeypatch.setattr(sys.modules[library], "__version__", type(torch.__version__)(version))
    edgecache.cached(model, client=FakeClient())
    model(images(1))
    assert edgecache.cache_info(model).misses == is_cached
    assert [message.endswith(f"or later, but this is {version}") for message in caplog.messages] == [True] * (
        not is_cached
    )


def test_program_under_run_is_told_once(monkeypatch, tmp_path, capsys):
    models = vit(), vit()
    monkeypatch.setattr(torch, "__version__", "2.1.2")
    for model in models:
        cache_model(model, str(tmp_path), "torch")
        assert not find_cached_methods(model)
    reason = "edgecache needs torch 2.4 or later, but this is 2.1.2"
    assert capsys.readouterr().err == f"edgecache: running uncached: {reason}\n"
    assert read_total(tmp_path).notes == [reason]

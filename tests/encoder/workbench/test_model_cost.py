"""The settings alone must give the shape that a node computes."""

import pytest
from edgecache.encoder.load import load
from edgecache.encoder.spec import Spec
from edgecache.encoder.workbench.model_cost import read_model_cost

from tests.encoder.models.helpers import saved, update_config


@pytest.mark.parametrize(
    ("kind", "output"),
    [("deit", "pooled"), ("dinov2 with registers", "pooled"), ("clip", "projected"), ("siglip", "projected")],
)
def test_shape_is_that_of_the_loaded_model(kind, output, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    directory = saved(kind, tmp_path / "model")
    size = {"height": 16, "width": 24}
    update_config(directory, "preprocessor_config.json", size=size, crop_size=size)
    for spec in (f"int8:{directory}", f"int8:{directory}?output={output}"):
        assert read_model_cost(Spec.parse(spec)).shape == load(spec).shape

"""Compares our reading of an image processor's file with transformers'."""

import json

import pytest
from edgecache.encoder.images.preprocessing import parse_preprocessing
from edgecache.encoder.images.processor_config import CLASS_DEFAULTS, read_preprocessing
from edgecache.protocol.errors import InvalidValue

transformers = pytest.importorskip("transformers")

SETTINGS = [
    {},
    {"size": 300},
    {"size": [300, 260], "crop_size": [200, 100]},
    {"size": 300, "default_to_square": True},
    {"size": 300, "default_to_square": False},
    {"size": 300, "do_center_crop": False},
    {"size": {"height": 300, "width": 260}, "do_center_crop": None, "do_normalize": None},
    {"image_mean": 0, "image_std": [1, 2, 3], "resample": 1, "rescale_factor": 0.5},
    {"do_rescale": False, "do_normalize": False, "do_pad": True},
]


def assert_matches_transformers(directory):
    try:
        expected = parse_preprocessing(transformers.AutoImageProcessor.from_pretrained(directory).to_dict())
    except InvalidValue:
        with pytest.raises(InvalidValue):
            read_preprocessing(directory)
    else:
        assert read_preprocessing(directory).describe() == expected.describe()


@pytest.mark.parametrize("kind", CLASS_DEFAULTS)
def test_omitted_settings_are_those_of_the_class(kind, tmp_path):
    for settings in SETTINGS:
        config = settings | {"feature_extractor_type": f"{kind}FeatureExtractor"}
        (tmp_path / "preprocessor_config.json").write_text(json.dumps(config))
        assert_matches_transformers(tmp_path)


@pytest.mark.parametrize("family", ["vit", "deit", "dinov2", "clip", "siglip"])
def test_model_implies_the_class_and_nested_settings_win(family, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps({"model_type": family}))
    (tmp_path / "preprocessor_config.json").write_text("{}")
    assert_matches_transformers(tmp_path)
    (tmp_path / "processor_config.json").write_text(json.dumps({"image_processor": {"resample": 0}}))
    assert_matches_transformers(tmp_path)


@pytest.mark.parametrize("content", ["{", "[]", '{"size": "big"}', '{"rescale_factor": null}', '{"image_std": 0}'])
def test_malformed_file_is_refused(content, tmp_path):
    (tmp_path / "config.json").write_text('{"model_type": "vit"}')
    (tmp_path / "preprocessor_config.json").write_text(content)
    with pytest.raises(InvalidValue):
        read_preprocessing(tmp_path)

"""Which part of a model is taken for its image encoder."""

import edgecache
import pytest
import transformers
from edgecache.integrations.programs.encoder_search import find_encoders
from torch import nn

from tests.integrations.fake_client import FakeClient
from tests.integrations.programs.helpers import Encoder


def test_each_encoder_is_chosen_rather_than_its_stem_or_the_whole_model():
    model = nn.Sequential(Encoder(), Encoder(), nn.LazyLinear(2))
    assert list(find_encoders(model)) == [model[0], model[1]]


def test_list_of_layers_gives_way_to_the_module_that_runs_it():
    model = Encoder()
    model.stem = nn.ModuleList([nn.Conv2d(3, 4, 1), nn.Linear(100, 100)])
    assert list(find_encoders(model)) == [model]


@pytest.mark.parametrize("model", [nn.Conv2d(3, 4, 1), nn.Sequential(nn.Conv2d(1, 4, 1), nn.Linear(3, 3))])
def test_single_layer_or_gray_image_has_no_encoder(model):
    assert not find_encoders(model)


def test_models_of_transformers_and_cached_parts_are_left_alone():
    config = transformers.ViTConfig(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
    assert not find_encoders(nn.Sequential(transformers.ViTModel(config)))
    assert not find_encoders(nn.Sequential(edgecache.cached(Encoder(), client=FakeClient())))
    assert not find_encoders(Encoder(edgecache.cached(nn.Linear(2, 2), client=FakeClient(), exact=False)))

import os
from pathlib import Path

import pytest
from edgecache.encoder.hub.model_files import get_cache_directory
from edgecache.encoder.load import load
from edgecache.encoder.native import packed_cache, recipes
from edgecache.encoder.native.checkpoint import parse_shape
from edgecache.encoder.native.packed_file import PackedFile
from edgecache.encoder.native.shape import VitShape
from edgecache.encoder.presets import PRESETS

from tests.encoder.models.helpers import with_texts
from tests.encoder.native.models import save_with_processor


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    get_cache_directory().mkdir(parents=True)
    return get_cache_directory()


def add_file(path, size_mib, loaded_at):
    path.touch()
    os.truncate(path, size_mib << 20)
    os.utime(path, (loaded_at, loaded_at))
    return path


def test_packing_evicts_the_least_recently_loaded_but_no_preset(cache, tmp_path):
    first = f"int8:{save_with_processor(tmp_path / 'first', depth=1)}"
    load(first)
    (reloaded,) = cache.glob("*.vit")
    os.utime(reloaded, (1, 1))
    names = [PRESETS["dinov2-small"].packed_names[0], "other.blocks", "older.vit", "newer.vit"]
    files = [add_file(cache / name, 800, loaded_at) for loaded_at, name in enumerate(names, 2)]
    load(first)
    assert all(path.exists() for path in files)
    load(f"int8:{save_with_processor(tmp_path / 'second', depth=2)}")
    assert [path.name for path in [reloaded, *files] if not path.exists()] == ["older.vit"]


def test_both_towers_stay_even_beyond_the_limit(cache, tmp_path, monkeypatch):
    monkeypatch.setattr(packed_cache, "BYTES_MAX", 1)
    load(f"int8:{with_texts('clip', tmp_path)}")
    other = add_file(cache / "other.vit", 1, 1)
    load(f"int8:{tmp_path}?output=projected")
    assert not other.exists()
    assert len(list(cache.glob("*.vit"))) == 2


def test_failure_to_delete_does_not_stop_the_eviction(cache):
    (cache / "undeletable.vit").mkdir()
    old = add_file(cache / "old.vit", 1, 1)
    packed_cache.evict_oldest([*cache.iterdir(), cache / "gone.vit"], 0)
    assert not old.exists()


@pytest.mark.parametrize("preset", PRESETS.values(), ids=PRESETS)
def test_presets_name_their_packed_files(preset):
    def name_file(shape, size, recipe, label=""):
        source = f"{preset.description.identity.fingerprint.hex()} {label}{recipe.fingerprint}"
        return PackedFile(Path(), recipe.make_plan(shape, *size), source).path.name

    config = {"model_type": "dinov2", "hidden_size": 384, "num_attention_heads": 6, "image_size": 518}
    texts = []
    if preset.name.startswith("siglip"):
        config = {"model_type": "siglip"}
        shape = VitShape(patch_side=1, dim=768, mlp_dim=3072, depth=12, heads=12, activation="gelu_tanh", norm_eps=1e-6)
        texts = [name_file(shape, (1, 64), recipe, "text ") for recipe in (recipes.TEXT, recipes.FLOAT32)]
    assert preset.packed_names == (name_file(parse_shape(config), (224, 224), preset.recipe), *texts)

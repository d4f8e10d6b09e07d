"""A found encoder gives its own results whatever the program does with it, and is freed as if it were not cached."""

import copy
import gc
import importlib
import pickle
import sys
import weakref
import zlib

import pytest
import torch
from edgecache.integrations.programs.tally import list_uncalled_models, read_total
from edgecache.integrations.programs.torch_models import cache_found_encoders, cache_outermost_model
from torch import nn

from tests.integrations.programs.helpers import Encoder, find, node  # noqa: F401
from tests.integrations.torch_modules.helpers import images, inference  # noqa: F401

PIXELS = images(1, 2)


@pytest.fixture
def plain(request):
    torch.manual_seed(zlib.crc32(request.node.name.encode()))  # The tests share a node, but no entries.
    return Encoder().eval()


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


def test_deleted_model_is_freed_at_once_after_misses_hits_and_bypasses(plain, tmp_path, no_collector):
    model = find(plain, tmp_path)
    for batch in PIXELS, images(2, 3):
        model(batch)
        model.forward_features(batch)
    model.train()(PIXELS)
    weight = weakref.ref(model.block.weight)
    del model
    assert weight() is None
    assert read_total(tmp_path).hits == 2


def test_kept_method_outlives_its_model_and_is_then_freed_at_once(plain, tmp_path, no_collector):
    encode = find(plain, tmp_path).forward
    for _ in range(2):
        assert torch.equal(encode(PIXELS), plain(PIXELS))
    assert read_total(tmp_path).hits == 2
    weight = weakref.ref(encode.__self__.block.weight)
    del encode
    assert weight() is None


def replace_head_of_copy(model):
    twin = copy.copy(model)
    twin._modules = twin._modules | {"after": nn.Tanh()}
    return twin


CHANGES = {
    "fuse": lambda model: torch.ao.quantization.fuse_modules(model, ["stem.0", "stem.1"], inplace=True),
    "move": lambda model: model.half().float(),
    "copy": replace_head_of_copy,
    "pickle": lambda model: pickle.loads(pickle.dumps(model)),  # noqa: S301
    "script": torch.jit.script,
    "train": lambda model: model.train(),
}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("how", CHANGES)
def test_model_that_changes_after_it_was_found_gives_its_own_results(plain, how, tmp_path):
    model = find(plain, tmp_path)
    model(PIXELS)
    model = CHANGES[how](model)
    plain = CHANGES[how](plain)
    for _ in range(2):
        assert torch.equal(model(PIXELS), plain(PIXELS))
    torch.testing.assert_close(model.state_dict(), plain.state_dict())


def test_traced_encoder_hits_and_is_pickled_without_edgecache(plain, tmp_path):
    for _ in range(2):
        model = find(torch.fx.symbolic_trace(plain), tmp_path)
        model(PIXELS)
    assert read_total(tmp_path).hits == 2
    data = pickle.dumps(model)
    assert b"edgecache.client" not in data
    assert b"edgecache.integrations" not in data
    assert torch.equal(pickle.loads(data)(PIXELS), plain(PIXELS))  # noqa: S301


def test_model_runs_without_torch_compiler(plain, tmp_path, monkeypatch):
    monkeypatch.delattr(torch, "compiler")
    monkeypatch.setitem(sys.modules, "torch.compiler", None)
    assert torch.equal(find(plain, tmp_path)(PIXELS), plain(PIXELS))


def test_class_that_copies_itself_is_left_alone(tmp_path):
    class Copying(Encoder):
        def __getstate__(self):
            return vars(self)

    assert "forward" not in vars(find(Copying(), tmp_path))
    assert "defines __getstate__" in read_total(tmp_path).notes[0]


def test_found_model_that_later_gets_weights_has_the_keys_of_a_known_one(plain, tmp_path):
    for model in copy.deepcopy(plain), find(plain, tmp_path):
        cache_outermost_model(model, str(tmp_path), "torch")
        cache_found_encoders(model.stem, str(tmp_path))
        model(PIXELS)
        assert not model.forward.cache.is_found
        assert "forward" not in vars(model.stem)
    assert read_total(tmp_path).hits == 2


@pytest.mark.parametrize("is_known", [False, True])
def test_kept_layers_are_found_once_and_their_source_stays_cached(plain, is_known, tmp_path):
    source = find(plain, tmp_path)
    if is_known:
        cache_outermost_model(source, str(tmp_path), "torch")
    kept = nn.Sequential(source.stem, source.block)
    for _ in range(2):
        cache_found_encoders(kept, str(tmp_path))
    assert list_uncalled_models(tmp_path) == ["Sequential"]
    for model in kept, source, kept, source:
        assert torch.equal(model(PIXELS), plain(PIXELS))
    total = read_total(tmp_path)
    assert (total.models, total.hits) == (2 + is_known, 4)


SETTINGS = """
import os
SCALE = 1
TABLE = {"scale": 1}
SEEN = []
class Options:
    scale = 1
options = Options()
def get_scale():
    return SCALE
def read_from(module):
    return module.options.scale
def read_import():
    from .types import SCALE
    return SCALE
def read_environment():
    return int(os.environ.get("TESTS_SCALE", 1))
"""
TYPES = """
import contextvars
SCALE = 1
VARIABLE = contextvars.ContextVar("scale", default=1)
"""
LAYER = """
from torch import nn
from . import settings
from .settings import *
from .types import VARIABLE
class Layer(nn.Module):
    def forward(self, x):
        return x * ({})
"""


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Return a function that imports an installed library whose layer multiplies by an expression."""

    def install(expression):
        package = tmp_path / "site-packages" / "scaling"
        package.mkdir(parents=True)
        (package / "settings.py").write_text(SETTINGS)
        (package / "types.py").write_text(TYPES)
        (package / "__init__.py").write_text(LAYER.format(expression))
        monkeypatch.syspath_prepend(package.parent)
        monkeypatch.setenv("TESTS_SCALE", "1")
        return importlib.import_module("scaling")

    yield install
    del sys.modules["scaling"], sys.modules["scaling.settings"], sys.modules["scaling.types"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("expression", "change", "is_cached"),
    [
        ("settings.SCALE", "SCALE = 2", True),
        ("get_scale()", "SCALE = 2", True),
        ("TABLE['scale']", "TABLE['scale'] = 2", True),
        ("options.scale", "options.scale = 2", True),
        ("options.scale", "Options.scale = 2", True),
        ("read_from(settings)", "options.scale = 2", True),
        ("read_import()", "from . import types; types.SCALE = 2", False),
        ("VARIABLE.get()", "from . import VARIABLE; VARIABLE.set(2)", False),
        ("read_environment()", "os.environ['TESTS_SCALE'] = '2'", False),
        ("SEEN.append(1) or 1", "", False),
        ("print() or 1", "", False),
    ],
)
def test_setting_of_a_library_is_fingerprinted_or_bypasses(plain, install, tmp_path, expression, change, is_cached):
    library = install(expression)
    plain.after = library.Layer()
    first = find(plain, tmp_path)
    first(PIXELS)
    exec(change, vars(library.settings))  # noqa: S102
    for model in find(plain, tmp_path), first:
        assert torch.equal(model(PIXELS), plain(PIXELS))
    total = read_total(tmp_path)
    assert (total.hits, sum(total.bypasses.values())) == ((2, 0) if is_cached else (0, 3))

"""Variables that a function fills by itself do not count, whereas state that it carries between calls is not cached."""

import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from unittest.mock import patch

import numpy as np
import pytest
from edgecache.integrations import statistics
from edgecache.integrations.plain_functions import store

from tests.integrations.fake_client import FakeClient

from .helpers import bypasses
from .helpers import environment as environment
from .programs import load, write

FILLS = {
    "global": """
        model = None
        def get():
            global model
            if model is None:
                new = np.ones(2)
                model = new
            return model
        embed = cached(lambda x: get().sum() * x)""",
    "global with a separate loader": """
        model = None
        def load():
            global model
            model = np.ones(2)
        @cached
        def embed(x):
            if model is None:
                load()
            return model.sum() * x""",
    "loader": "get = functools.cache(lambda: np.ones(2))\nembed = cached(lambda x: get().sum() * x)",
    "memo": """
        memo = {}
        @cached
        def embed(x):
            if x not in memo:
                if len(memo) > 100:
                    memo.clear()
                memo[x] = 2 * x
            return memo[x]""",
    "attribute with a flag": """
        class C:
            is_loaded, model = False, None
            def embed(self, x):
                if not self.is_loaded:
                    self.model = np.ones(2)
                    self.is_loaded = True
                return self.model.sum() * x
        embed = cached(C().embed)""",
    "cached property": """
        class C:
            @functools.cached_property
            def model(self): return np.ones(2)
            def __call__(self, x): return self.model.sum() * x
        embed = cached(C())""",
}
STATE = {
    "previous": """
        previous = None
        @cached
        def embed(x):
            global previous
            frame, _ = x + 0, 0
            change = x - (previous or 0)
            previous = frame
            return change""",
    "last": """
        last = {}
        @cached
        def embed(x, camera="door"):
            if camera not in last:
                last[camera] = x
            return x - last[camera]""",
    "ids": "ids = {}\nembed = cached(lambda x: ids.setdefault(x, len(ids)))",
    "recent": "recent = []\nembed = cached(lambda x: recent.append(x) or sum(recent))",
    "numbers": "import itertools\nnumbers = itertools.count()\nembed = cached(lambda x: next(numbers))",
    "rng": "rng = np.random.default_rng(0)\nembed = cached(lambda x: rng.random())",
    "random": "random.seed(0)\nembed = cached(lambda x: random.random())",
    "predictor.features": """
        class Predictor:
            def set_image(self, x): self.features = np.full(2, x)
        predictor = Predictor()
        embed = cached(lambda x: predictor.set_image(x) or "done")""",
}


@pytest.mark.parametrize("source", FILLS.values(), ids=FILLS)
def test_filled_variable_counts_as_empty(source, caplog):
    client = FakeClient()
    for inputs, hits in ([1, 2, 1], 1), ([2, 3, 1, 3], 3):
        embed = load(source, 0, client)
        assert list(map(embed, inputs)) == [2 * x for x in inputs]
        assert embed.cache_info().hits == hits
    assert not caplog.messages


@pytest.mark.parametrize(("name", "source"), STATE.items(), ids=STATE)
def test_call_that_changes_state_is_not_stored(name, source):
    client = FakeClient()
    for inputs in [1, 2, 1], [2, 1, 1]:
        expected = list(map(load(source, 0), inputs))
        embed = load(source, 0, client)
        assert list(map(embed, inputs)) == expected
        assert bypasses(embed).startswith(name)
        assert (f"ignore={name!r}" in bypasses(embed)) == (name != "rng")  # A library's state always affects results.


SHARED_LOADER = """
    SIZE, model = 2, None
    def get():
        global model
        if model is None:
            model = np.ones(SIZE)
        return model
    other = cached(lambda x: get().max() + x, name="other")
    embed = cached(lambda x: get().sum() * x)"""


def test_model_that_another_function_has_loaded_counts_as_empty():
    client = FakeClient()
    embed = load(SHARED_LOADER, 0, client)
    sys.modules["own_program"].other(1)
    assert embed(1) == embed(1) == 2
    embed = load(SHARED_LOADER, 0, client)
    assert (embed(1), embed.cache_info().hits) == (2, 1)


def test_model_that_another_function_has_loaded_with_another_setting_counts():
    client = FakeClient()
    load(SHARED_LOADER, 0, client)(1)
    embed, program = load(SHARED_LOADER, 0, client), sys.modules["own_program"]
    program.SIZE = 3
    program.other(1)
    program.SIZE = 2
    assert embed(1) == 3


def test_loaded_model_counts_once_the_program_replaces_it():
    embed = load(FILLS["global"], 0, FakeClient())
    assert embed(1) == 2
    sys.modules["own_program"].model[-1] = 5
    assert embed(1) == 6


def test_call_that_sets_the_image_of_an_installed_predictor_is_not_stored(monkeypatch, tmp_path):
    write("site-packages/own_library.py", "class P:\n    def set(self, array): self._state = {'array': array}")
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    source = (
        "import own_library\np = own_library.P()\np.size = 1\nembed = cached(lambda x: p.set(np.full(2, x)) or 'done')"
    )
    client = FakeClient()
    for _ in range(2):
        embed = load(source, 0, client)
        for x in 1, 1, 2, 1:
            embed(x)
            assert sys.modules["own_program"].p._state["array"][0] == x


def test_dropout_is_not_stored_although_training_mode_is():
    source = "import torch\nnet = torch.nn.Dropout()\nembed = cached(lambda x: net(torch.ones(x)))"
    embed = load(source, 0, FakeClient())
    embed(9), embed(9)
    assert (embed.cache_info().hits, "random numbers" in bypasses(embed)) == (0, True)


def test_unknown_name_in_ignore_warns_once(caplog):
    embed = load("embed = cached(lambda x: x, ignore='tpyo')", 0, FakeClient())
    embed(1), embed(2)
    assert caplog.text.count("ignore='tpyo' has no effect") == 1


def test_memo_that_evicts_a_key_in_each_call_is_reported_once(caplog):
    source = """
        memo = {0: 0}
        @cached
        def embed(x):
            if x not in memo:
                memo.popitem()
                memo[x] = 2 * x
            return memo[x]"""
    assert list(map(load(source, 0, FakeClient()), [1, 2, 3])) == [2, 4, 6]
    assert caplog.text.count("changed during the call") == 1


@pytest.mark.parametrize("is_ignored", [False, True])
def test_draw_by_another_thread_is_explained_with_a_remedy(is_ignored, caplog):
    source = """
        def augment():
            thread = threading.Thread(target=np.random.rand)
            thread.start()
            thread.join()
        embed = cached(lambda x: augment() or x, ignore=<<[]||"random">>)"""
    embed = load(source, is_ignored, FakeClient())
    assert (embed(1), embed(1), embed.cache_info().hits) == (1, 1, is_ignored)
    assert ("by another thread" in caplog.text) != is_ignored


def test_memo_that_threads_populate_hits_after_a_restart():
    source = """
        import test_steps as steps
        memo = {}
        @cached
        def embed(x):
            if x not in memo:
                memo[x] = 2 * x
            steps.pause(x)
            return memo[x]"""
    has_filled, may_end = threading.Event(), threading.Event()
    steps = ModuleType("threading.steps")  # A library's module does not count.
    steps.pause = lambda x: x == 1 and (has_filled.set(), may_end.wait())
    client = FakeClient()
    with patch.dict(sys.modules, test_steps=steps), ThreadPoolExecutor(1) as pool:
        embed = load(source, 0, client)
        first = pool.submit(embed, 1)
        has_filled.wait()
        assert embed(2) == 4
        may_end.set()
        assert first.result() == 2
        embed = load(source, 0, client)
        assert (embed(2), embed(1), embed.cache_info().hits) == (4, 2, 2)


@pytest.mark.parametrize("own_draw", ["0", "random.random()", "np.random.rand()"])
def test_draw_by_another_thread_does_not_keep_a_call_from_being_stored(own_draw):
    source = f"""
        import test_steps as steps
        @cached
        def embed(x):
            steps.pause()
            return x + {own_draw}"""
    started, drawn = threading.Lock(), threading.Lock()
    steps = ModuleType("threading.steps")
    steps.pause = lambda: (started.release(), drawn.acquire())

    def augment():
        started.acquire()
        random.random(), np.random.rand()
        drawn.release()

    started.acquire(), drawn.acquire()
    with patch.dict(sys.modules, test_steps=steps), ThreadPoolExecutor(1) as pool:
        embed = load(source, 0, FakeClient())
        pool.submit(augment)
        embed(1)
        assert embed.is_cached(1) == (own_draw == "0")


def test_memo_does_not_excuse_a_random_number_of_torch():
    source = """
        import torch
        memo = {}
        @cached
        def embed(x):
            if x not in memo:
                memo[x] = 2 * x
            return memo[x] + torch.rand(1).item()"""
    embed = load(source, 0, FakeClient())
    assert embed(1) != embed(1)


@pytest.mark.parametrize("host", ["same", "other"])
def test_slow_check_is_reported_once_with_its_variable(caplog, monkeypatch, host):
    source = """
        SMALL, LARGE = np.ones(1), np.ones(2_000_000)
        embed = cached(lambda x: float(SMALL[0] + LARGE[x]))"""
    monkeypatch.setattr(statistics, "NAMED_SHARE_MIN", 0)  # On a busy CPU, a lookup mostly waits for other threads.
    client = FakeClient()
    for is_told in True, host == "same":  # The second run only hits, and another device's time says nothing.
        caplog.clear()
        embed = load(source, 0, client)
        for x in range(20):
            embed(x)
        assert caplog.text.count("Checking LARGE costs the most") == len(caplog.messages) == is_told
        assert "ignore" not in caplog.text
        monkeypatch.setattr(store, "_HOST", store._HOST if host == "same" else host)


@pytest.mark.parametrize("size", [0, 30, 300])
def test_item_that_another_thread_adds_is_no_part_of_a_memo(size):
    source = f"""
        import test_steps as steps
        known = dict.fromkeys(range(100, 100 + {size}), 0)
        @cached
        def embed(x):
            found = known.get(x, -1)
            steps.pause(x)
            return found"""
    steps = ModuleType("threading.steps")
    steps.pause = lambda x: x == 2 and sys.modules["own_program"].known.update({1: 7})
    with patch.dict(sys.modules, test_steps=steps):
        assert list(map(load(source, 0, FakeClient()), [1, 2, 1])) == [-1, -1, 7]


@pytest.mark.parametrize(
    "source",
    [
        "def make(draw): return lambda x: draw()\nembed = cached(make(np.random.normal))",
        "noise = argparse.Namespace(_draw=np.random.normal)\nembed = cached(lambda x: vars(noise)['_draw']())",
        "import scipy.stats\nembed = cached(lambda x: scipy.stats.norm.rvs())",
    ],
    ids=["closure", "attribute", "scipy"],
)
def test_hidden_draw_is_not_blamed_on_another_thread(source):
    if "scipy" in source:
        pytest.importorskip("scipy", reason="`make test-libraries` runs this")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()
        embed = load(source, 0, FakeClient())
        assert len({embed(1) for _ in range(3)}) == 3


def test_function_that_keeps_state_is_traced_only_in_its_first_call():
    source = """
        total = [0]
        @cached
        def embed(x):
            total[0] += x
            return total[0], sys.getprofile() is not None
    """
    embed = load(source, 0, FakeClient())
    with ThreadPoolExecutor(1) as pool:
        results = list(pool.map(embed, [1, 2, 3]))
    assert results[1:] == [(3, False), (6, False)]

"""Every change inside a large container is seen by the next call."""

import gc
import sys
import weakref

import pytest
from edgecache.integrations.plain_functions import tables, traversal

from tests.integrations.fake_client import FakeClient

from .programs import check_change, load, run

ROW = """
import datetime
@dataclasses.dataclass
class Row:
    n: object
    tags: list
@dataclasses.dataclass(slots=True)
class Slim:
    n: object
class Other(Row): pass
class Pair(typing.NamedTuple):
    n: object
    tags: list
"""
CHANGES = {
    "field": ("[Row(n, []) for n in range(300)]", "T[7].n = 8"),
    "equal number": ("[Row(1, []) for n in range(300)]", "T[7].n = 1.0"),
    "nested list": ("[Row(n, []) for n in range(300)]", "T[7].tags.append(1)"),
    "moved item": ("[[n] for n in range(300)]", "T[8].insert(0, T[7].pop())"),
    "class": ("[Row(n, []) for n in range(300)]", "T[7].__class__ = Other"),
    "replaced attributes": ("[Row(n, []) for n in range(300)]", "T[7].__dict__ = dict(n=0, tags=[])"),
    "slot": ("[Slim(n) for n in range(300)]", "T[7].n = 8"),
    "inside a tuple": ("tuple(Pair(n, []) for n in range(300))", "T[7].tags.append(1)"),
    "renamed key": ("[{'a': n} for n in range(300)]", "T[7]['b'] = T[7].pop('a')"),
    "set": ("[{n} for n in range(300)]", "T[7].add(0)"),
    "array": ("{n: np.ones(2) for n in range(300)}", "T[7][1] = 2"),
    "shape": ("{n: np.ones(2) for n in range(300)}", "T[7].resize((2, 1))"),
    "library's object": ("[argparse.Namespace(n=n) for n in range(300)]", "T[7].n = 8"),
    "item": ("dict.fromkeys(range(300), 1)", "T[7] = 2"),
    "swap": ("list(range(300))", "T[7], T[8] = T[8], T[7]"),
    "date": ("[datetime.date(2027, 1, 1) for n in range(300)]", "T[7] = datetime.date(2027, 1, 2)"),
    "method": ("[Row(n, []) for n in range(300)]", "Row.__repr__ = lambda self: 'row'"),
    "date in a frame": ("pd.DataFrame({'a': pd.date_range('2027', periods=300)})", "T.loc[7, 'a'] = T.a[0]"),
    "time zone": ("pd.Series(pd.date_range('2027', periods=300, tz='UTC'))", "T = T.dt.tz_convert('CET')"),
    "missing number": ("pd.Series([0] * 300, dtype='Int64')", "T[7] = None"),
    "category": ("pd.Series(['a', 'b'] * 150, dtype='category')", "T = T.cat.rename_categories(['c', 'd'])"),
    "index": ("pd.DataFrame({'a': range(300)})", "T.index += 1"),
    "interval": ("pd.DataFrame({'a': pd.cut(range(300), 3)})", "T['a'] = pd.cut(range(300), 4)"),
    "wide frame": ("pd.DataFrame(np.ones((9, 20))).assign(name='a')", "T.loc[7, 1] = 2"),
    "cell": ("pd.DataFrame({'a': [f'x{n}' for n in range(300)], 'b': 1.0})", "T.loc[7, 'a'] = 'y'"),
    "number in a frame": ("pd.DataFrame({'a': [f'x{n}' for n in range(300)], 'b': 1.0})", "T.loc[7, 'b'] = 2"),
    "object in a frame": ("pd.DataFrame({'a': [[n] for n in range(300)]})", "T.loc[7, 'a'].append(1)"),
}


@pytest.mark.parametrize(("table", "change"), CHANGES.values(), ids=CHANGES)
def test_change_is_seen_and_shared(table, change):
    head = f"import {pytest.importorskip('pandas').__name__} as pd\n" if "pd." in table else ""
    source = f"{head}{ROW}T = {table}\nembed = cached(lambda x: repr(getattr(T, 'iloc', T)[x]))"
    check_change(source, change)


MEMO = """
    SIZE, memo = 2, {}
    @cached
    def embed(x, _=0):
        if x not in memo:
            memo[x] = SIZE * x
        return memo[x]"""


def test_memo_counts_once_the_program_edits_it():
    embed = load(MEMO, 0, FakeClient())
    assert list(map(embed, range(300))) == list(range(0, 600, 2))
    sys.modules["own_program"].memo[7] = 0
    assert embed(7) == 0


def test_memo_counts_once_the_program_adds_to_it():
    client = FakeClient()
    load(MEMO, 0, client)(7)
    embed = load(MEMO, 0, client)
    embed(1)
    sys.modules["own_program"].memo[7] = 0
    assert embed(7) == 0


def test_memo_that_was_filled_under_another_setting_counts():
    client = FakeClient()
    embed, program = load(MEMO, 0, client), sys.modules["own_program"]
    embed(1)
    program.SIZE = 3
    embed(2)
    program.SIZE = 2
    assert embed(2, 1) == 6
    assert load(MEMO, 0, client)(2, 1) == 4


def test_memo_of_memos_hits_after_a_restart():
    source = """
        memo = {}
        @cached
        def embed(x):
            inner = memo.setdefault("doubles", {})
            if x not in inner:
                inner[x] = 2 * x
            return inner[x]"""
    client = FakeClient()
    for hits in 0, 3:
        embed = load(source, 0, client)
        assert (list(map(embed, range(3))), embed.cache_info().hits) == ([0, 2, 4], hits)


def test_table_is_described_once_even_beyond_the_limit_on_objects(monkeypatch):
    monkeypatch.setattr(traversal, "OBJECTS_MAX", 200)
    embed = load(f"{ROW}T = [Row(n, []) for n in range(300)]\nembed = cached(lambda x: T[x].n)", 0, FakeClient())
    created, create = [], tables.Table.__init__
    monkeypatch.setattr(tables.Table, "__init__", lambda *args, **options: created.append(create(*args, **options)))
    assert (list(map(embed, [1, 2, 1, 2])), embed.cache_info().hits, len(created)) == ([1, 2, 1, 2], 2, 1)


def test_records_with_a_lazy_attribute_hit_after_a_restart():
    source = """
        class Row:
            @functools.cached_property
            def n(self): return 1
        T = [Row() for _ in range(300)]
        embed = cached(lambda x: T[x].n)"""
    client = FakeClient()
    for hits in 0, 3:
        embed = load(source, 0, client)
        assert (list(map(embed, range(3))), embed.cache_info().hits) == ([1, 1, 1], hits)


def test_padding_of_records_in_an_array_does_not_count():
    source = """
        T = np.full(16, <<0||255>>, "u1").view(np.dtype("u1,f8", align=True))
        T[0] = 1, 2
        embed = cached(lambda x: T.tolist())"""
    client = FakeClient()
    load(source, 0, client)(1)
    assert load(source, 1, client).is_cached(1)
    check_change(source, "T['f1'] = 3")


@pytest.mark.parametrize("removal", ["models.clear()", "models[1] = None", "del models"])
def test_model_that_is_removed_from_a_memo_is_freed(removal):
    source = """
        class Model: pass
        models = {}
        @cached
        def embed(x):
            if x not in models:
                models[x] = Model()
            return type(models[x]).__name__"""
    load(source, 0, FakeClient())(1)
    model = weakref.ref(sys.modules["own_program"].models[1])
    run(removal)
    gc.collect()
    assert model() is None


def test_array_in_a_private_table_of_a_library_counts():
    source = """
        store = argparse.Namespace(_rows=[np.ones(1) for _ in range(300)])
        embed = cached(lambda x: repr(store))"""
    check_change(source, "store._rows[7][0] = 2")

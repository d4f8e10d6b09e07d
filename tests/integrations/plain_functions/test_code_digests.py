"""Edits of a cached function are noticed, and nothing else counts as one."""

import functools
import itertools
import linecache
import pickle

import edgecache
import pytest
from edgecache.integrations.plain_functions.code_digests import digest_code, digest_function

from tests.integrations.fake_client import FakeClient, settled

ORIGINAL = "def embed(x):\n    if x:\n        return [round(v * 2, ndigits=1) for v in (x, 1)], f'{x!r:>{x}}'\n"
REFORMATTED = '''

def embed(x: int) -> list:
    """A docstring."""
    if (
        x  # A comment.
    ):
        return [
            round(v * 2, ndigits=1)
            for v in (x, 1)
        ], f"{x!r:>{x}}"
'''
EDITS = [("* 2", "* 3"), ("* 2", "* 2.0"), ("* 2", "+ 2"), ("round", "max"), ("ndigits", "n"), ("if x", "if not x")]
_numbers = itertools.count()


def define(source, registered=None):
    """Run `source` as a notebook does. `registered` is the source that can be read afterward."""
    name, scope = f"<cell {next(_numbers)}>", {}
    linecache.cache[name] = 0, None, (source if registered is None else registered).splitlines(keepends=True), name
    exec(compile(source, name, "exec"), scope)  # noqa: S102
    return scope["embed"]


def digest(source, registered=None):
    digest_code.cache_clear()
    return digest_function(define(source, registered))


def from_another_python(code):
    return str(code._replace(python="cpython-399", bytecode="0"))


@pytest.mark.parametrize("registered", [None, ""])
def test_only_edits_count_with_or_without_source(registered):
    original = digest(ORIGINAL, registered)
    assert digest(REFORMATTED, registered).matches(str(original))
    for edit in EDITS:
        assert not digest(ORIGINAL.replace(*edit), registered).matches(str(original)), edit


def test_another_python_version_is_compared_by_source():
    recorded = from_another_python(digest(ORIGINAL))
    assert digest(REFORMATTED).matches(recorded)
    assert not digest(ORIGINAL.replace(*EDITS[0])).matches(recorded)
    assert not digest(ORIGINAL, "").matches(recorded)


def test_source_that_was_edited_after_the_import_is_not_trusted():
    edited = ORIGINAL.replace(*EDITS[0])
    assert not digest(edited).matches(str(digest(ORIGINAL, registered=edited)))


def test_decorators_and_partials_are_seen_through():
    embed = define(ORIGINAL)
    assert digest_function(functools.partial(functools.cache(embed), 1)) == digest_function(embed)
    assert digest_function(len) is None


@pytest.mark.parametrize("check_code", [True, False])
def test_other_code_misses_and_is_reported_once(caplog, check_code):
    digest_code.cache_clear()
    cache = edgecache.cached(name="model", version="1", client=FakeClient(), check_code=check_code)
    old = cache(define(ORIGINAL))(1)
    settled()
    same, edited = cache(define(REFORMATTED)), cache(define(ORIGINAL.replace(*EDITS[0])))
    assert (same(1), same.cache_info().hits) == (old, 1)
    assert (edited(1) != old, edited(1) != old) == (check_code, check_code)
    assert caplog.text.count("because of the code of the function") == check_code


def test_pickle_keeps_the_option():
    embed = edgecache.cached(abs, name="model", version="1", client=FakeClient(), check_code=False)
    assert not pickle.loads(pickle.dumps(embed)).check_code  # noqa: S301


def test_edit_under_a_decorator_without_wraps_is_noticed():
    def digest_decorated(source):
        function = define(source)
        return digest_function(lambda *args: function(*args))

    recorded = str(digest_decorated(ORIGINAL))
    assert digest_decorated(REFORMATTED).matches(recorded)
    assert not digest_decorated(ORIGINAL.replace(*EDITS[0])).matches(recorded)

"""Runs small programs as if on two devices. In a program, `<<a||b>>` is `a` on the first and `b` on the second."""

import itertools
import linecache
import re
import sys
import textwrap
from pathlib import Path
from types import ModuleType

import edgecache
from edgecache.integrations.plain_functions import code_digests, local_imports, origin_tracker

from tests.integrations.fake_client import FakeClient, settled

HEAD = """
import argparse, collections, dataclasses, enum, functools, io, logging, os, random, sys, threading, time, typing
from pathlib import Path
import numpy as np
"""
_numbers = itertools.count()


def choose(text, device):
    return re.sub(r"<<(.*?)\|\|(.*?)>>", lambda match: match[device + 1], textwrap.dedent(text), flags=re.DOTALL)


def load(source, device, client=None):
    """Return the `embed` of a program in a process that has made no call. Without `client`, it is not cached."""
    settled()
    for memo in origin_tracker.get_tracker, code_digests.digest_code, local_imports.list_sources:
        memo.cache_clear()
    origin_tracker._recent_additions.clear()
    for name in [name for name in sys.modules if name.startswith("own_")]:
        del sys.modules[name]
    text = HEAD + choose(source, device)
    filename = f"<program {next(_numbers)}>"
    linecache.cache[filename] = len(text), None, text.splitlines(keepends=True), filename
    module = sys.modules["own_program"] = ModuleType("own_program")
    module.cached = edgecache.cached(name="model", version="1", client=client) if client else lambda f, **_: f
    exec(compile(text, filename, "exec"), vars(module))  # noqa: S102
    return module.embed


def run(statement):
    """Execute `statement` in the program that was loaded last."""
    exec(compile(statement, "<change>", "exec"), vars(sys.modules["own_program"]))  # noqa: S102


def check_change(source, change, before_start=lambda: None):
    """Check that `change` alters the next result, and that the results before and after it hit after a restart."""
    client, results = FakeClient(), []
    for hits in 2, 4:
        before_start()
        embed = load(source, 0, client)
        before = embed(7)
        assert embed(7) == before
        run(change)
        results.append((before, after := embed(7)))
        assert embed(7) == after != before, f"the result is still {before}"
        assert (embed.cache_info().hits, embed.cache_info().bypasses) == (hits, {}), embed.cache_info()
    assert results[0] == results[1]


def write(path, text):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)

"""The pytest plugin of one pass of the gate. It seeds each test, and saves its outcome, outputs and hits."""

from __future__ import annotations

import gc
import os
import pickle
import random
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from edgecache.integrations import statistics
from edgecache.integrations.programs.hook.sitecustomize import DIRECTORY_VARIABLE
from edgecache.integrations.programs.tally import Tally, read_total

from tests.suites.records import Record, flatten

RUN_DIRECTORY = os.environ.get(DIRECTORY_VARIABLE)
"""None in the plain pass."""

_records: dict[str, Record] = {}


def record(value: Any) -> Any:
    """Add `value` to the outputs of the current test, and return it."""
    _get_current().outputs.extend(flatten(value))
    return value


def _get_current() -> Record:
    return next(reversed(_records.values()))


def _get_name(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[2]


def _read_counts() -> Tally:
    return Tally() if RUN_DIRECTORY is None else read_total(Path(RUN_DIRECTORY))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--records", type=Path, help="the file in which to save the records")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "unrepeatable: the values of the test's outputs differ between plain runs too")


def pytest_collection_finish() -> None:
    statistics.WINDOW = 1_000_000  # Tiny models are faster than a lookup, which would otherwise stop their caching.
    gc.freeze()  # Loading a model collects garbage, which would take most of the time.


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    name = _get_name(item)
    current = _records[name] = Record()
    for set_seed in random.seed, np.random.seed, torch.manual_seed:
        set_seed(zlib.crc32(name.encode()))  # With weights of its own, each test begins the cold pass with a miss.
    before = _read_counts()
    result = yield
    after = _read_counts()
    current.hits = after.hits - before.hits
    current.misses = after.misses - before.misses
    if item.get_closest_marker("unrepeatable"):
        for output in current.outputs:
            output.values = None
    return result


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    current = _get_current()
    is_subtest = hasattr(report, "context")
    if report.failed:
        current.outcome = "failed"
        current.error = f"{getattr(report.longrepr, 'reprcrash', report.longrepr)!s:.300}"
    elif report.skipped and current.outcome == "passed" and not is_subtest:
        current.outcome = "skipped"


def pytest_sessionfinish(session: pytest.Session) -> None:
    session.config.getoption("records").write_bytes(pickle.dumps(_records))

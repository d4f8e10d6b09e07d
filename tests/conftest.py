"""Settings for all tests: no telemetry, one compute thread, cached bytecode and repeatable property tests."""

from __future__ import annotations

import contextlib
import fcntl
import gc
import logging
import os
import signal
import sys
from collections import Counter

import pytest
from hypothesis import settings

from tests import home, parts, prerequisites

home.redirect()

# Tests may import these runtimes before `edgecache.encoder` has opted out.
os.environ.update(ORT_DISABLE_TELEMETRY="1", OPENVINO_TELEMETRY_OPTOUT="1", HF_HUB_DISABLE_TELEMETRY="1")

# No test may start or use the developer's private node. Its own tests enable it with a temporary home directory.
os.environ["EDGECACHE_AUTOSTART"] = "0"

# Nor may tests share a table of file digests. Its own tests enable it with a temporary directory.
os.environ["EDGECACHE_TRUST_TIMESTAMPS"] = "0"

# Tests run in parallel, and thread pools that compete for cores are many times slower.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# Tests compare messages in English, and argparse would search for a translation of each one.
os.environ["LANGUAGE"] = "C"

# Tests start hundreds of commands, and each would compile all of edgecache without a bytecode cache.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Background jobs of a shell ignore SIGINT, and the commands that tests interrupt would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

settings.register_profile("soak", max_examples=100, derandomize=True, deadline=None, print_blob=True)
settings.register_profile("quick", settings.get_profile("soak"), max_examples=30)
settings.load_profile("quick")


# Parallel workers take whole files in this order. Long files go first, so that all workers finish together.
FIRST = (
    "simulations/checkers/consistency",
    "simulations/consistency",
    "system/test_wheel.py",
    "system/test_extra_installs.py",
    "system",
    "encoder",
    "simulations",
    "cli",
    "integrations",
    "client",
)


@pytest.fixture(autouse=True, scope="module")
def _clean_up_after_file():
    """Keep one file from disturbing or slowing down the next in the same worker."""
    from tests.event_loops import stopping_event_loops  # numpy must not be imported before the settings above.

    environment = dict(os.environ)
    with stopping_event_loops():
        yield
    # Code under test sets variables, and some of them would make `tests/forks.py` start new interpreters.
    for name in os.environ.keys() - environment.keys() - {"PYTEST_CURRENT_TEST"}:
        del os.environ[name]
    # pytest visits every logger six times per test, and these two libraries create hundreds. They keep their own.
    loggers = logging.root.manager.loggerDict
    for name in [name for name in loggers if name.startswith(("torch.", "transformers."))]:
        del loggers[name]
    gc.collect()
    gc.freeze()  # What survives is mostly modules that were imported late.


@pytest.fixture(scope="session")
def dinov2_small():
    """Download the preset from the Hub unless it is cached, so that no timeout in a test includes the download."""
    from edgecache.encoder.load import load
    from edgecache.protocol.errors import EncoderUnavailable

    try:
        load("dinov2-small")
    except EncoderUnavailable as error:
        prerequisites.report_missing("hub", str(error))


def pytest_addoption(parser):
    parser.addoption("--part", choices=["first", "rest"], help="run the tests of `make test`, or all the others")


class PlainRoot:
    """Keeps pytest from importing the checkout as a package, which fails if it has a name such as `edgecache-main`."""

    def pytest_collect_directory(self, path, parent):
        return pytest.Dir.from_parent(parent, path=path) if path == parent.config.rootpath else None


def pytest_configure(config):
    config.pluginmanager.register(PlainRoot())
    if part := parts.choose_part(config):
        config.pluginmanager.register(part)


def pytest_sessionstart(session):
    if not hasattr(session.config, "workerinput"):
        prerequisites.check_installation()


def pytest_terminal_summary(terminalreporter):
    """Say which prerequisites were missing, since a count of skipped tests is easy to overlook."""
    reasons = Counter(str(report.longrepr[-1]) for report in terminalreporter.stats.get("skipped", ()))
    for text, count in reasons.items():
        if reason := text.partition(prerequisites.SKIP_PREFIX)[2]:
            terminalreporter.write_line(f"Skipped {count} of the tests: {reason}", yellow=True)


def pytest_collection():
    gc.disable()  # Imports leave little garbage, and looking for it takes a fifth of their time.


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Let one worker at a time import a file, so that the others find its bytecode instead of compiling it too."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # noqa: TID251
        return (yield)


def pytest_collection_modifyitems(config, items):
    if hasattr(config, "workerinput"):
        for prefix in reversed(FIRST):
            items.sort(key=lambda item: not item.nodeid.startswith(f"tests/{prefix}"))


def pytest_collection_finish():
    """Keep the garbage collector from rescanning torch, transformers and every test item on each full collection."""
    gc.freeze()
    gc.set_threshold(20_000)  # The default of 700 costs 5% of the tests' CPU time.
    gc.enable()
    # The simulator tunes the allocator and the collector of its whole process, which would slow down later tests.
    if world := sys.modules.get("edgecache.simulations.world"):
        world.use_mmap_for_buffers = world.freeze_heap = lambda: None
        world.reduce_gc_frequency = contextlib.nullcontext

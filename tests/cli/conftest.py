import functools
import os

import pytest
from edgecache.cli import main, parser
from edgecache.client import environment

from tests.fixtures import bare_node, client, cluster, connect, node, reads_text, run, serve, streams  # noqa: F401


@pytest.fixture(autouse=True)
def _own_device_id(tmp_path_factory, monkeypatch):
    """Keep `put --label` from writing an ID to the developer's home directory."""
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path_factory.mktemp("data")))


@pytest.fixture(autouse=True)
def _reuse_parser(monkeypatch):
    """Let the commands of one test share a parser, because building it takes a third of a command's time."""
    build = functools.cache(lambda *_variables: parser.build_parser())
    defaults = environment.URL, environment.CLUSTER_KEY, environment.NAMESPACE
    monkeypatch.setattr(main, "build_parser", lambda: build(*map(os.environ.get, defaults)))

"""A client that openapi-python-client generates, the OpenAI SDK and LangChain all work with a real node."""

import os
import subprocess
from pathlib import Path

import pytest
from edgecache.common.network.cluster_key import create_key_file, read_keys

from tests.node.api.http.batches import batch, features
from tests.system.nodes import MODELLED, photo

from .installations import LOOPBACK, Installation

pytestmark = [pytest.mark.soak, pytest.mark.timeout(1200)]


def test_generated_client_has_every_operation_and_works(nodes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tools = Installation(tmp_path / "venv", nodes)
    tools.run("pip", "install", "--no-compile", "openapi-python-client", "langchain-openai", "numpy", "safetensors")
    monkeypatch.setenv("PATH", str(tools.commands), prepend=os.pathsep)  # The generator runs its own ruff.
    create_key_file(key := tmp_path / "key")
    node = nodes.start(*LOOPBACK, *MODELLED, "--disk", "64MiB", f"--cluster-key={key}")

    options = "--meta=none", "--output-path=generated", "--fail-on-warning"
    document = node.get("/openapi.json").body  # The generator cannot send a token.
    (tmp_path / "openapi.json").write_bytes(document)
    tools.run("openapi-python-client", "generate", "--path=openapi.json", *options)
    operations = document.count(b'"operationId"')
    assert len(list(tmp_path.glob("generated/api/default/[a-z]*.py"))) == operations

    (tmp_path / "photo.jpg").write_bytes(photo(1))
    (tmp_path / "batch").write_bytes(batch(features()))
    script = Path(__file__).with_name("generated_client_calls.py")
    command = [tools.commands / "python", script, node.url, read_keys(key)[0].token, "photo.jpg", "batch"]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(tmp_path)}, check=True)

"""How `edgecache browse` starts and stops."""

import argparse
import asyncio
import stat
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from edgecache.cli.search import browse
from edgecache.common import private_node
from edgecache.node.api.http import dashboard

from tests.cluster import wait_until


@pytest.mark.skipif(sys.platform != "linux", reason="other systems always have a display")
@pytest.mark.parametrize("desktop", ["", "plain", "snap"])
async def test_browser_gets_a_private_file_instead_of_the_secret(node, connect, monkeypatch, tmp_path, desktop):
    opened, lines = [], []
    monkeypatch.setattr(browse, "webbrowser", SimpleNamespace(open=opened.append))
    monkeypatch.setattr(browse, "echo", lambda line, flush: lines.append(line))
    for name, value in {"DISPLAY": desktop, "WAYLAND_DISPLAY": "", "HOME": str(tmp_path)}.items():
        monkeypatch.setenv(name, value)
    (tmp_path / desktop).mkdir(exist_ok=True)
    arguments = argparse.Namespace(namespace=None, url=node.url, json=False)
    command = asyncio.ensure_future(browse.browse(await connect(node), arguments))
    await wait_until(lambda: opened if desktop else lines)
    files = [Path(uri.removeprefix("file://")) for uri in opened]
    for file in files:
        assert (stat.S_IMODE(file.stat().st_mode), file.parent == tmp_path) == (0o600, desktop == "snap")
        assert f"url={lines[0]}" in file.read_text()
    command.cancel()
    await asyncio.wait([command])
    assert (len(opened), any(map(Path.exists, files))) == (bool(desktop), False)


async def test_nodes_that_cannot_be_browsed_get_a_remedy(run, monkeypatch, tmp_path):
    monkeypatch.setattr(dashboard, "_PAGE", '<html lang="en">')
    (tmp_path / "secret").write_text("s" * 32)
    for flags, expected, remedy in (
        ((), 1, "Upgrade edgecache on that device"),
        (("--url", private_node.URL), 1, "edgecache-node --encoder"),
        (("--namespace", tmp_path / "secret"), 2, "similar --names"),
    ):
        status, output, errors = await run("browse", *flags)
        assert (status, output, remedy in errors) == (expected, "", True)

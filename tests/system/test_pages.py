"""Every command and code block in README.md and docs/ runs and prints the output shown below it.

A page's commands run in one shell and its Python in one process, both in a folder with the images that they name. Two
nodes run: `kiosk-1`, which runs `dinov2-small` and replaces 127.0.0.1:7440 in the pages, and its peer `kiosk-2`. A
third, with a cluster key, serves the examples with HTTPS. The example of the private node also runs with neither a node
nor any predefined names.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import islice
from pathlib import Path

import numpy as np
import pytest
from edgecache import SyncClient
from edgecache.common.network.cluster_key import create_key_file
from safetensors.numpy import save_file

from tests import forks
from tests.system import page_programs
from tests.system.nodes import CLIENT, Nodes

ROOT = Path(__file__).parents[2]
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md"))]
URL = "http://127.0.0.1:7440"
HTTPS_URL = "https://127.0.0.1:7440"
PRESET = "dinov2-small"
VIDEO = ROOT / "docs/corridor.mp4"
VIDEO_FRAMES = 16  # This is 1.6 s, so a page that samples one frame per second still gets two.
FORKS = forks.ForkServer(*page_programs.MODULES)

# Prefixes of commands that are skipped. For edgecache-node, edgecache-sim and edgecache-encoder only the arguments
# are checked, and for `python -m` only that the module exists (page_programs.py).
NOT_RUN = {
    r"(pip|pipx|uv|git|python3 -m venv)\b": "changes what is installed",
    r"(sudo|ssh|scp|journalctl|systemctl)\b": "is for a device",
    r"(podman|kubectl|vllm)\b": "takes a program that the tests do not have",
    r"make\b": "takes minutes",
    r".*from_pretrained\(": "fetches a model",
    r".*runtime=.native": "needs that model, and benchmarks/cached/vlm.py runs it",
    r".*\bmlx_vlm\.": "is for a Mac",
    r"from llama_cpp\b": "takes a library that is built for a quarter of an hour",
    r"edgecache doctor\b": "searches the whole network, for three seconds",
    r"(?!edgecache-).*\w://(?!127\.0\.0\.1|/)": "would contact another machine, which a test never does",
}

# The names that a page's Python code assumes to be defined.
PRELUDE = """
import edgecache, numpy
from PIL import Image
image = Image.open("photo.jpg")
"""

_BLOCK = re.compile(r"^```(\w*)\n(.*?)^```\n", re.M | re.S)
_UNIT = re.compile(r"\b(?:B|[KMG]iB)\b")
_CHANGES = re.compile(r"\b[0-9a-f]{8}\b|\b\d+(?:\\?[.,]\d+)*")


@dataclass(frozen=True)
class Block:
    """A fenced code block, and its expected output if another block follows immediately."""

    line: int
    language: str
    text: str
    prints: str | None


@dataclass(frozen=True)
class Step:
    """Commands and their expected output. None accepts any output as long as no command fails."""

    line: int
    commands: str
    prints: str | None


@dataclass(frozen=True)
class Running:
    """The nodes, and the executables that connect to the first one."""

    nodes: Nodes
    programs: Path

    @property
    def url(self) -> str:
        return self.nodes.running[0].url


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory, dinov2_small: None) -> Iterator[Running]:
    if shutil.which("curl") is None or shutil.which("bash") is None:
        pytest.skip("the pages are for bash and curl")
    directory = tmp_path_factory.mktemp("pages")
    nodes, programs = Nodes(directory, is_forked=True, workers=forks.EDGECACHE), directory / "bin"
    programs.mkdir()
    defaults = ("--no-mdns", "--cluster", "default", "--disk", "64MiB")
    try:
        first = nodes.start("--name", "kiosk-1", *defaults, "--encoder", PRESET)
        nodes.start("--name", "kiosk-2", *defaults, "--no-encoder", "--seed", first.peer)
        page_programs.install(programs, FORKS.python)
        first.until_loaded()
        yield Running(nodes, programs)
    finally:
        nodes.kill_all()


def _link_docs_with_short_video(directory: Path) -> None:
    """Recreate docs/ with only the start of its video, since the model takes many seconds to encode all of it."""
    import av  # Only the pages that play the video need this extra.

    directory.mkdir()
    for path in set((ROOT / "docs").iterdir()) - {VIDEO}:
        (directory / path.name).symlink_to(path)
    with av.open(str(VIDEO)) as whole, av.open(str(directory / VIDEO.name), "w") as start:
        stream = start.add_stream_from_template(whole.streams.video[0])
        for packet in islice(whole.demux(video=0), VIDEO_FRAMES):
            packet.stream = stream
            start.mux(packet)


@pytest.fixture
def folder(page: Path, tmp_path: Path, running: Running) -> Path:
    """The files that a page expects in its working directory. No node has features of these images yet."""
    if VIDEO.name in page.read_text():
        _link_docs_with_short_video(tmp_path / "docs")
    else:
        (tmp_path / "docs").symlink_to(ROOT / "docs")
    photos, node = tmp_path / "photos", running.nodes.running[0]
    node.request("POST", "/v1/invalidations", b'{"encoder": "mine", "version": "1"}')
    with SyncClient(running.url) as cache:
        cache.clear(PRESET)
    (photos / "2024").mkdir(parents=True)
    for name, copy in (("coffee", photos / "coffee.jpg"), ("rocket", photos / "rocket.jpg"),
                       ("astronaut", photos / "2024/rocket.jpg"), ("coffee", tmp_path / "photo.jpg")):  # fmt: skip
        shutil.copy(ROOT / f"docs/photos/{name}.jpg", copy)
        node.request("DELETE", f"/v1/features/{sha256(copy.read_bytes()).hexdigest()}")
    (photos / "old.jpg").symlink_to("/media/card/IMG_7.jpg")
    (photos / "scan.png").write_bytes(b"\x89PNG\r\n\x1a\n\0\0")
    features = np.random.default_rng(0).normal(size=(196, 768)).astype(np.float32)
    np.save(tmp_path / "features.npy", features)
    np.save(tmp_path / "depth.npy", np.full((480, 640), 1500, np.uint16))
    save_file({"features": features, "grid_thw": np.array([1, 14, 14])}, tmp_path / "features.safetensors")
    return tmp_path


def _add_keyed_node(script: str, running: Running, folder: Path) -> str:
    """Start a node that has the features of coffee.jpg, and return `script` with its key and its HTTPS URL."""
    create_key_file(key := folder / "node.key")
    node = running.nodes.start("--no-mdns", "--no-encoder", "--cluster-key", str(key))
    digest = sha256((folder / "photo.jpg").read_bytes()).digest()
    with SyncClient(node.url) as cache:
        cache.put(digest, np.ones((257, 384), np.float32), encoder=f"{PRESET}@1")
    script = re.sub(r"^edgecache key new cluster\.key", r"\g<0> && cp node.key cluster.key", script, flags=re.M)
    return script.replace(HTTPS_URL, node.url.replace("http:", "https:"))


def _blocks(page: Path) -> list[Block]:
    text, found, end = page.read_text(), [], -9
    for match in _BLOCK.finditer(text):
        if match.start() - end == 1 and not match[1]:
            found[-1] = replace(found[-1], prints=match[2])
        else:
            found.append(Block(text.count("\n", 0, match.start()) + 1, match[1], match[2], None))
        end = match.end()
    return found


def _is_skipped(command: str) -> bool:
    return any(re.match(beginning, command, re.S) for beginning in NOT_RUN)


CODE = {
    page: [block for block in _blocks(page) if block.language == "python" and not _is_skipped(block.text)]
    for page in PAGES
}
COMMANDS = {page: [block for block in _blocks(page) if not block.language] for page in PAGES}


@pytest.mark.parametrize("page", [page for page in PAGES if COMMANDS[page]], ids=lambda page: page.stem)
def test_documented_commands_run(page: Path, running: Running, folder: Path) -> None:
    steps = [step for block in COMMANDS[page] for step in _steps(block)]
    script = "".join(f"{'' if step.prints else 'failed='}\n{step.commands}\nended\n" for step in steps)
    if HTTPS_URL in script:
        script = _add_keyed_node(script, running, folder)
    outputs = _run(["bash", "-c", _SHELL + script], running, folder).split("\036")
    assert len(outputs) == 2 * len(steps) + 1, outputs[-1]
    failures = [
        f"{page.name}:{step.line}: {step.commands}\n{printed.strip()}\n{failed}"
        for step, printed, failed in zip(steps, outputs[::2], outputs[1::2], strict=False)
        if (failed if step.prints is None else not _matches(printed, step.prints))
    ]
    if failures:
        pytest.fail("\n\n".join(failures), pytrace=False)


@pytest.mark.parametrize("page", [page for page in PAGES if CODE[page]], ids=lambda page: page.stem)
def test_documented_python_runs(page: Path, running: Running, folder: Path) -> None:
    blocks = [(block.line, block.text.replace(URL, running.url)) for block in CODE[page]]
    (folder / "blocks.json").write_text(json.dumps({"name": page.name, "given": PRELUDE, "blocks": blocks}))
    outputs = _run(["run-blocks", "blocks.json"], running, folder).split("\036")
    if len(outputs) <= len(blocks):
        pytest.fail(outputs[-1], pytrace=False)
    for block, printed in zip(CODE[page], outputs, strict=False):
        if block.prints is not None and not _matches(printed, block.prints):
            pytest.fail(f"{page.name}:{block.line} prints\n{printed}\nand not the block below it", pytrace=False)


def test_private_node_example_runs_as_pasted_without_a_node() -> None:
    example = CODE[ROOT / "docs/functions.md"][-1]
    with tempfile.TemporaryDirectory() as home:  # pytest's paths are too long for a Unix socket.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("EDGECACHE_", "XDG_"))}
        command = [sys.executable, "-c", _NO_OTHER_NODES + example.text]
        try:
            first, second = (
                subprocess.run(
                    command, cwd=ROOT, env=inherited | {"HOME": home}, capture_output=True, text=True, check=False
                )
                for _ in range(2)
            )
        finally:
            subprocess.run([sys.executable, "-c", CLIENT, "stop"], env=inherited | {"HOME": home}, check=True)
    assert first.stdout == "computing docs/photos/coffee.jpg\n(768,)\n(768,)\n", first.stderr
    assert first.stderr.startswith("Started a private edgecache node")
    assert (second.stdout, second.stderr) == ("(768,)\n(768,)\n", "")


# Keeps the example away from any nodes that run on the developer's machine.
_NO_OTHER_NODES = """
def isolate():
    import socket
    from edgecache.client.transports import http

    isolate.closed_port = socket.socket()
    isolate.closed_port.bind(("127.0.0.1", 0))
    http.DEFAULT_URL = "http://%s:%d" % isolate.closed_port.getsockname()
isolate()
"""


def test_documented_metrics_exist(running: Running) -> None:
    node = running.nodes.running[0]
    for name in "coffee", "rocket":  # A node reports its encode time from the second image on.
        node.request("POST", "/v1/features", (ROOT / f"docs/photos/{name}.jpg").read_bytes())
    exported = re.findall(r"^# TYPE (\w+)", node.get("/metrics").body.decode(), re.M)
    files = [*PAGES, ROOT / "contributing/cluster.md", ROOT / "packaging/alerts.yaml"]
    metric_name = re.compile(r"\bedgecache_[a-z_]+[a-z]\b(?!\.pth)")
    documented = {name for file in files for name in metric_name.findall(file.read_text())}
    assert {name for name in documented if not any(metric.startswith(name) for metric in exported)} == set()


# After each step, prints the failed commands between two separators and preserves `$?`.
_SHELL = """trap 'failed="$failed $BASH_COMMAND: status $?"' ERR
ended() { local status=$?; printf '\\036%s\\036' "$failed"; return $status; }
"""


def _run(command: list[str], running: Running, folder: Path) -> str:
    """Run `command` and return its output, with the node's URL replaced by the documented one."""
    environment = {"PATH": f"{running.programs}:{os.environ['PATH']}", "HOME": str(folder), **FORKS.startup_variables}
    environment |= {page_programs.URL_VARIABLE: running.url, "EDGECACHE_AUTOSTART": "0"}
    result = subprocess.run(
        [word.replace(URL, running.url) for word in command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        stdin=subprocess.DEVNULL, text=True, cwd=folder, env=environment, timeout=60, check=False,
    )  # fmt: skip
    return result.stdout.replace(running.url, URL)


def _steps(block: Block) -> Iterator[Step]:
    """Yield each `$ ` command with the output below it, or the whole block as one step."""
    if not block.text.startswith("$ "):
        commands = [text for text in _split_commands(block.text) if not _is_skipped(text)]
        if commands:
            prints = None if "edgecache-node" in block.text else block.prints
            yield Step(block.line + 1, "\n".join(commands), prints)
        return
    for part in re.split(r"^\$ ", block.text, flags=re.M)[1:]:
        command, *printed = _split_commands(part)
        if not _is_skipped(command):
            yield Step(block.line + 1, command, "\n".join(printed))


def _split_commands(text: str) -> list[str]:
    """Split `text` into commands, joining continuation lines."""
    found, partial = [], ""
    for line in text.splitlines():
        partial += line
        try:
            shlex.split(partial, comments=True)
        except ValueError:  # A quote is still open, or the line ends with a backslash.
            partial += "\n"
            continue
        found.append(partial)
        partial = ""
    return [*found, partial] if partial else found


def _matches(printed: str, expected: str) -> bool:
    """Return whether the output matches the page. Numbers, sizes and whitespace may vary, and … matches anything."""
    escaped = re.escape(" ".join(expected.split())).replace(r"\ ", r"\s+").replace("…", ".*")
    sized = _UNIT.sub("(?:B|[KMG]iB)", _CHANGES.sub(r"[\\w.,-]+", escaped))
    return re.fullmatch(sized, printed.strip(), re.S) is not None

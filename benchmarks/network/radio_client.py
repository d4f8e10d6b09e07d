"""The `client` job of `benchmarks.network.radio`: a device without a node uses another's, with default settings.

After each task, curl moves as many bytes to or from a plain HTTP server, one file at a time.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from benchmarks.support.report import seconds

from .radio_lab import LINKS, SUBNET, Lab, new_photograph

CLIENT = 1
SERVER = 2
PLAIN_PORT = 8000
TASK_TIMEOUT_S = 300.0
# Links up to this rate leave the processor almost idle, so they run side by side, each on its own channel.
SIDE_BY_SIDE_MBIT_MAX = 20
STAGGER_S = 5.0
FOLDER_FILES = 10
ENTRY_BYTES = 196 * 768
HEADINGS = ["Task", "Result", "Time", "curl", "Ratio without startup", "On the air", "Ratio to curl"]

_PROGRAM = """
import hashlib, sys
import edgecache, numpy

def features(number, tokens):
    return numpy.random.default_rng(number).uniform(-1, 1, (tokens, 768)).astype("float32")

digests = [hashlib.sha256(b"%d" % number).hexdigest() for number in range(40)]
with edgecache.SyncClient() as cache:
    if sys.argv[1] == "prepare":
        for encoder, count in ("batch", 40), ("archive", 20):
            for number in range(count):
                cache.put(digests[number], features(number, 196), encoder=encoder, version=1)
    elif sys.argv[1] == "put":
        assert cache.put(digests[0], features(0, 20 * 196), encoder="large", version=1) == 1
    else:
        assert len(cache.get_many(digests, encoder="batch", version=1)) == 40
"""


@dataclass(frozen=True, slots=True)
class Task:
    command: str
    file_bytes: int
    files: int = 1
    is_download: bool = False


TASKS = {
    "folder": Task("edgecache put --label folder", 1_000_000, FOLDER_FILES),
    "photograph": Task("edgecache put photograph", 4_000_000),
    "put": Task("python program.py put", 20 * ENTRY_BYTES),
    "get_many": Task("python program.py get_many", 40 * ENTRY_BYTES, is_download=True),
    "similar": Task("edgecache similar similar/0.jpg", 2_000_000),
    "export": Task("edgecache export exported --encoder archive", 20 * ENTRY_BYTES, is_download=True),
    "import": Task("edgecache import backup", 20 * ENTRY_BYTES),
}


@dataclass(frozen=True, slots=True)
class Run:
    result: str
    elapsed_s: float
    sent_bytes: int


class _PlainHandler(BaseHTTPRequestHandler):
    """Discards uploads, and answers `GET /N` with N bytes."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        self._respond(bytes(int(self.path[1:])))

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self._respond(b"")

    def _respond(self, body: bytes) -> None:
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@contextmanager
def _serve_plainly(lab: Lab) -> Iterator[None]:
    with lab.submit(SERVER, HTTPServer, (f"{SUBNET}.{SERVER}", PLAIN_PORT), _PlainHandler).result() as server:
        lab.submit(SERVER, server.serve_forever)
        try:
            yield
        finally:
            server.shutdown()


def time_command(lab: Lab, command: str, **variables: str) -> Run:
    """Run `command` on the first device. If it fails, print the end of that device's log."""
    sent_bytes = lab.sent_bytes()
    started = time.monotonic()
    process = lab.start(CLIENT, *command.split(), stdout=subprocess.PIPE, **variables)
    with suppress(subprocess.TimeoutExpired):
        process.communicate(timeout=TASK_TIMEOUT_S)
    elapsed_s = time.monotonic() - started
    result = {0: "ok", None: "unfinished"}.get(process.returncode, f"exit {process.returncode}")
    process.kill()
    if result != "ok":
        print(f"{command}: {(lab.directory / f'log{CLIENT}').read_text()[-500:]}", file=sys.stderr)
    lab.wait_for_silence(0.5)
    return Run(result, elapsed_s, lab.sent_bytes() - sent_bytes)


def write_photographs(folder: Path, count: int, file_bytes: int) -> None:
    folder.mkdir()
    for number in range(count):
        (folder / f"{number}.jpg").write_bytes(new_photograph(file_bytes))


def _time_curl(lab: Lab, task: Task) -> Run:
    command = "curl --silent --show-error --fail --noproxy *"
    if not task.is_download:
        (lab.directory / "upload").write_bytes(os.urandom(task.file_bytes))
        command += " --header Expect: --data-binary @upload"
    target = f" --output {os.devnull} http://{SUBNET}.{SERVER}:{PLAIN_PORT}/{task.file_bytes}"
    return time_command(lab, command + task.files * target)


def _start_empty_node(lab: Lab) -> None:
    if SERVER in lab.nodes:
        lab.nodes[SERVER].kill()
        lab.nodes[SERVER].wait()
        shutil.rmtree(lab.directory / f"data{SERVER}")
    lab.start_node(SERVER, "--no-mdns", encode_s=0.01, shape=(1, 768))
    lab.wait_for_cluster(has_models=True)


def _measure_link(link: str, names: Sequence[str], bins: Sequence[Path]) -> dict[str, tuple[Run, Run]]:
    """Return the runs of edgecache and curl for each task."""
    runs = {}
    variables = {"EDGECACHE_URL": f"http://{SUBNET}.{SERVER}:7440", "EDGECACHE_CLUSTER_KEY": "cluster.key"}
    with Lab(LINKS[link], SERVER, bins) as lab, _serve_plainly(lab):
        _start_empty_node(lab)
        for name in "folder", "photograph", "similar":
            write_photographs(lab.directory / name, TASKS[name].files, TASKS[name].file_bytes)
        (lab.directory / "program.py").write_text(_PROGRAM)
        lab.run(SERVER, "python", "program.py", "prepare")
        lab.run(SERVER, "edgecache", "export", "backup", "--encoder", "archive")
        for name in sorted(names, key=list(TASKS).index):
            if name == "import":
                _start_empty_node(lab)
            runs[name] = time_command(lab, TASKS[name].command, **variables), _time_curl(lab, TASKS[name])
            print(link, name, *runs[name], file=sys.stderr)
    return runs


def _format_runs(ours: Run, curl: Run, startup_s: float | None) -> list[str]:
    is_comparable = ours.result == curl.result == "ok"
    time_ratio = ""
    if is_comparable and startup_s is not None:
        time_ratio = f"{(ours.elapsed_s - startup_s) / curl.elapsed_s:.2f}"
    return [
        ours.result,
        seconds(ours.elapsed_s),
        seconds(curl.elapsed_s) if curl.result == "ok" else curl.result,
        time_ratio,
        f"{ours.sent_bytes / 1e6:.1f} MB",
        f"{ours.sent_bytes / curl.sent_bytes:.2f}" if is_comparable else "",
    ]


def measure_client(links: Sequence[str], names: Sequence[str], bins: Sequence[Path]) -> list[list[str]]:
    """Return a row for each link and task. What a task takes beyond curl on the cable counts as its startup."""
    slow = [link for link in links if LINKS[link].mbit <= SIDE_BY_SIDE_MBIT_MAX]
    runs = {link: _measure_link(link, names, bins) for link in links if link not in slow}
    with ThreadPoolExecutor(len(links)) as threads:
        pending = {}
        for link in slow:
            pending[link] = threads.submit(_measure_link, link, names, bins)
            time.sleep(STAGGER_S)
        runs |= {link: future.result() for link, future in pending.items()}
    startups_s = {name: ours.elapsed_s - curl.elapsed_s for name, (ours, curl) in runs.get("cable", {}).items()}
    rows = []
    for link in links:
        for name, (ours, curl) in runs[link].items():
            rows.append([link, name, *_format_runs(ours, curl, None if link == "cable" else startups_s.get(name))])
    return rows

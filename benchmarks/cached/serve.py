"""Times a chat with `transformers serve`: alone, under `edgecache run`, and on a second device.

    pip install 'transformers[serving]'
    python -m benchmarks.cached.serve [--rounds N] [--edge PIXELS]

The chat has four turns about two photographs, and the model is SmolVLM-256M in float32 with the torch runtime.
Each round starts new servers and two empty nodes on this machine, so every chat pays for the independence test. The
first chat of each device also hashes the weights. A text-only request comes first, to keep the server's own warm-up out
of the first turn.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from huggingface_hub import snapshot_download

from benchmarks.support.report import Table, provenance
from benchmarks.support.users import describe_new_user
from tests.system.nodes import Nodes, until

from .chat import MODEL, NEW_TOKENS, PHOTOS

COMMAND = "python -m benchmarks.cached.serve"
BIN = Path(sys.executable).parent
TIMEOUT_S = 600
# Each turn's heading, its photograph, if any, and its question.
TURNS = [
    ("New image", "astronaut.jpg", "Who is this?"),
    ("Follow-up", None, "What color is the background?"),
    ("Second image", "coffee.jpg", "And what is this?"),
    ("Follow-up", None, "Would the two go together?"),
]
PLAIN, CACHED, SECOND = "`transformers serve`", "Under `edgecache run`", "Then on a second device"
FIRST = "The very first start under `edgecache run`"


@dataclass
class Chat:
    turns_s: list[float] = field(default_factory=list)
    answers: list[str] = field(default_factory=list)
    counts: str = ""


def link_model(directory: Path, edge: int | None) -> None:
    """Put the model in `directory`. The server has no option for tiling, so its processor's file is edited."""
    for file in Path(snapshot_download(MODEL, ignore_patterns=["onnx/*"])).iterdir():
        if file.name == "preprocessor_config.json":
            tiling = {"size": {"longest_edge": edge}} if edge else {"do_image_splitting": False}
            (directory / file.name).write_text(json.dumps(json.loads(file.read_text()) | tiling))
        else:
            (directory / file.name).symlink_to(file)


def ask(port: int, model: str, messages: list[dict]) -> str:
    body = json.dumps({"model": model, "messages": messages, "max_tokens": NEW_TOKENS, "temperature": 0}).encode()
    url = f"http://127.0.0.1:{port}/v1/chat/completions"
    request = urllib.request.Request(url, body, {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        return json.load(response)["choices"][0]["message"]["content"]


def talk(port: int, model: str) -> Chat:
    ask(port, model, [{"role": "user", "content": [{"type": "text", "text": "Hello."}]}])
    chat, messages = Chat(), []
    for _, photo, question in TURNS:
        content = [{"type": "text", "text": question}]
        if photo is not None:
            data = base64.b64encode((PHOTOS / photo).read_bytes()).decode()
            content.insert(0, {"type": "image_url", "image_url": {"url": f"data:image/jpeg;base64,{data}"}})
        messages.append({"role": "user", "content": content})
        started = time.perf_counter()
        answer = ask(port, model, messages)
        chat.turns_s.append(time.perf_counter() - started)
        chat.answers.append(answer)
        messages.append({"role": "assistant", "content": answer})
    return chat


def serve_chat(model: str, node_url: str | None, home: Path) -> Chat:
    """Start a server, which is cached if there is a `node_url`, hold one chat with it and terminate it."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    command = [BIN / "transformers", "serve", model, "--dtype", "float32", "--host", "127.0.0.1", "--port", str(port)]
    if node_url is not None:
        command = [BIN / "edgecache", "run", "--json", "--url", node_url, *command]
    environment = os.environ | describe_new_user(home)
    with (
        tempfile.NamedTemporaryFile("ab") as file,
        subprocess.Popen(command, stdout=file, stderr=file, env=environment) as server,
    ):
        log = Path(file.name)

        def is_listening() -> bool:
            assert server.poll() is None, "the server has exited"
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        try:
            until(is_listening, "the server listens", 0.2, TIMEOUT_S)
            chat = talk(port, model)
        except Exception:
            print(log.read_text(), file=sys.stderr)
            raise
        finally:
            server.terminate()
            server.wait()
        if node_url is not None:
            [summary] = [json.loads(line) for line in log.read_text().splitlines() if line.startswith('{"models"')]
            chat.counts = f"{summary['hits']}, {summary['misses']}"
    print(chat, file=sys.stderr)
    return chat


def measure(model: str, rounds: int, homes: Path) -> dict[str, list[Chat]]:
    chats = {PLAIN: [], CACHED: [], FIRST: [], SECOND: []}
    for number in range(1 + rounds):
        with tempfile.TemporaryDirectory() as directory:
            nodes = Nodes(Path(directory))
            try:
                first = nodes.start("--no-encoder", "--no-mdns")
                second = nodes.start("--no-encoder", "--no-mdns", "--seed", first.peer)
                second.until_members(2)
                if number == 0:
                    chats[FIRST].append(serve_chat(model, first.url, homes / "first"))
                    chats[SECOND].append(serve_chat(model, second.url, homes / "second"))
                else:
                    chats[PLAIN].append(serve_chat(model, None, homes / "first"))
                    chats[CACHED].append(serve_chat(model, first.url, homes / "first"))
            finally:
                nodes.kill_all()
    return chats


def tabulate(chats: dict[str, list[Chat]], edge: int | None) -> list[str]:
    expected = chats[PLAIN][0].answers
    rows = []
    for title, rounds in chats.items():
        medians_s = [median(chat.turns_s[turn] for chat in rounds) for turn in range(len(TURNS))]
        same = [ours == theirs for chat in rounds for ours, theirs in zip(chat.answers, expected, strict=True)]
        times = [f"{seconds:.2f}" for seconds in medians_s]
        counts = " or ".join(sorted({chat.counts for chat in rounds}))
        rows.append([title, str(len(rounds)), *times, counts, f"{sum(same)} of {len(same)}"])
    tiling = f"images tiled at {edge} pixels" if edge else "one tile per image"
    title = f"Median seconds per turn: SmolVLM-256M in float32, {tiling}, up to {NEW_TOKENS} tokens per answer"
    headings = ["", "Chats", *(heading for heading, _, _ in TURNS), "Hits, misses", "Same answers"]
    return [Table(title, headings, rows).markdown()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3, help="chats with and without the cache (default: %(default)s)")
    parser.add_argument("--edge", type=int, help="tile images at this size; the model's own is 2048 (default: off)")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error(f"--rounds {options.rounds}: expected at least 1")
    with tempfile.TemporaryDirectory() as model, tempfile.TemporaryDirectory() as homes:
        link_model(Path(model), options.edge)
        sections = tabulate(measure(model, options.rounds, Path(homes)), options.edge)
    command = " ".join([COMMAND, *sys.argv[1:]])
    sections.append(provenance(command, time.strftime("%Y-%m-%d"), {}, ("torch", "transformers")))
    print("\n".join(sections))


if __name__ == "__main__":
    main()

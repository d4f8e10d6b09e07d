"""Start three local nodes that discover each other over mDNS and serve each other's features.

The demo uses real processes, mDNS on loopback and dinov2-small. It stores one replica of each entry instead of
the default two, so at least one node has to fetch each image's features from a peer.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import numpy as np

from ..client.client import Client, get_core
from ..common.command_line import OneLineParser
from ..common.escaping import echo, escape_controls
from ..common.extras import install_command
from ..compat import aio
from ..encoder.hub.download_progress import show_progress
from ..encoder.presets import PRESETS
from ..encoder.spec import TINY
from ..protocol.errors import EdgeCacheError
from ..protocol.features import Features
from ..protocol.keys import digest_of
from ..protocol.pooling import DINOV2_SMALL

NAMES = ("demo-1", "demo-2", "demo-3")
PHOTOS = Path(__file__).parents[1] / "docs" / "photos"
FIRST_ADDRESS = "127.0.0.1:7440"
READY_TIMEOUT_S = 60.0
DISCOVERY_TIMEOUT_S = 30.0
# Encoded first so that the encoder's startup time is not attributed to the first photograph.
WARM_UP = np.zeros((8, 8, 3), np.uint8)


class Row(NamedTuple):
    """The result of one request to one node. `features` is None for a miss."""

    image: str
    digest: str
    node: str
    features: Features | None
    elapsed_ms: float


def main(argv: Sequence[str] | None = None) -> int:
    """Run the demo. Return 0 if every node served every photograph, 1 if not, and 2 if there are no photographs."""
    parser = OneLineParser(prog="make demo", description=__doc__)
    parser.add_argument("--exit", action="store_true", help="exit after printing the results")
    parser.add_argument("--photos", type=Path, default=PHOTOS, metavar="DIR", help="use the photographs in DIR")
    arguments = parser.parse_args(argv)
    images = sorted(path for path in arguments.photos.glob("*") if path.suffix.lower() in (".jpg", ".jpeg", ".png"))
    if not images:
        echo(f"no JPEG or PNG in {arguments.photos}", file=sys.stderr)
        return 2
    try:
        return asyncio.run(
            _run_demo(
                {path.name: path.read_bytes() for path in images}, _choose_encoder(), keep_serving=not arguments.exit
            )
        )
    except (KeyboardInterrupt, asyncio.CancelledError):
        return 0


def _choose_encoder() -> str:
    """Download the preset and return its name, or fall back to the bundled model."""
    from ..encoder.hub.preset_download import fetch_preset  # Deferred because the Hub's client is slow to import.

    try:
        with show_progress(DINOV2_SMALL) as on_progress:
            fetch_preset(PRESETS[DINOV2_SMALL], on_progress)
    except EdgeCacheError as error:
        echo(f"{DINOV2_SMALL} is unavailable: {error}")
        if find_spec("torch") is None:
            raise SystemExit(f"The bundled {TINY} needs torch: {install_command('encoder')}") from None
        echo(f"Using the bundled {TINY} instead.")
        return TINY
    return DINOV2_SMALL


async def _run_demo(images: Mapping[str, bytes], encoder: str, *, keep_serving: bool) -> int:
    """Start the nodes, request every image from each node, print the results and return the exit status."""
    task = asyncio.current_task()
    assert task is not None
    for number in signal.SIGTERM, signal.SIGHUP:  # Otherwise the nodes and their directories would be left behind.
        if signal.getsignal(number) is not signal.SIG_IGN:  # As under nohup.
            asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    async with contextlib.AsyncExitStack() as stack:
        echo(f"Starting {len(NAMES)} nodes with {encoder} ...", flush=True)
        urls = await stack.enter_async_context(_run_nodes(encoder))
        clients = [await stack.enter_async_context(Client(url)) for url in urls]
        await _wait_for_cluster(clients)
        echo(f"The nodes found each other over mDNS. {NAMES[0]} encodes; the others receive only the digest.\n")
        await clients[0].encode(WARM_UP)
        rows = [row for name, image in images.items() for row in await _query_nodes(clients, name, image)]
        _print_table(rows)
        found = _print_summary(rows)
        dashboard = f"{urls[0]}/"
        if (await clients[0].cluster())["node"]["has_user_key"]:  # The node would ask a browser for a token.
            from .search.browse_proxy import serve_page

            dashboard = str(await stack.enter_async_context(serve_page(get_core(clients[0]).http)))
        echo(f"\nDashboard: {dashboard}", flush=True)
        if keep_serving:
            echo("Still serving. Press Ctrl-C to stop.", flush=True)
            await asyncio.Event().wait()
    return 0 if found else 1


@contextlib.asynccontextmanager
async def _run_nodes(encoder: str) -> AsyncIterator[list[str]]:
    """Run the nodes in a private cluster with temporary data directories, and yield their URLs."""
    cluster = f"demo-{secrets.token_hex(4)}"
    with tempfile.TemporaryDirectory(prefix="edgecache-demo-") as data:
        processes = []
        try:
            for index, name in enumerate(NAMES):
                address = FIRST_ADDRESS if index == 0 and await _is_free(FIRST_ADDRESS) else "127.0.0.1:0"
                flags = ("--listen", address, "--peer-listen", "127.0.0.1:0", "--data-dir", f"{data}/{name}")
                model = ("--encoder", encoder) if index == 0 else ("--no-encoder",)
                processes.append(await _spawn("--name", name, "--cluster", cluster, "--replicas", "1", *flags, *model))
            yield [await _read_ready_url(process) for process in processes]
        finally:
            for process in processes:
                with contextlib.suppress(ProcessLookupError):
                    process.terminate()
            await asyncio.gather(*(process.wait() for process in processes))


async def _spawn(*flags: str) -> asyncio.subprocess.Process:
    """Start `edgecache-node` with `flags`, using the current interpreter."""
    program = "from edgecache.node.cli import node_main; raise SystemExit(node_main())"
    return await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, "--memory", "64MiB", *flags, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    )


async def _read_ready_url(process: asyncio.subprocess.Process) -> str:
    """Wait for a node's `ready at` line and return its URL. Raises `SystemExit` if the node fails to start."""
    assert process.stdout is not None
    line = (await aio.wait_for(process.stdout.readline(), READY_TIMEOUT_S)).decode()
    if " ready at " not in line:
        raise SystemExit(f"a node did not start: {line.strip() or 'it exited without output'}")
    return line.partition(" ready at ")[2].split()[0]


async def _is_free(address: str) -> bool:
    """Return whether a server can bind to `address`, given as HOST:PORT."""
    host, _, port = address.rpartition(":")
    try:
        server = await asyncio.start_server(lambda reader, writer: None, host, int(port))
    except OSError:
        return False
    server.close()
    await server.wait_closed()
    return True


async def _wait_for_cluster(clients: Sequence[Client]) -> None:
    """Wait until every node sees all the others as alive. Raises `SystemExit` on timeout."""
    deadline = time.monotonic() + DISCOVERY_TIMEOUT_S
    for client in clients:
        while sum(member["state"] == "alive" for member in (await client.cluster())["members"]) < len(clients):
            if time.monotonic() > deadline:
                raise SystemExit("the nodes did not find each other: see `edgecache doctor`")
            await asyncio.sleep(0.1)


async def _query_nodes(clients: Sequence[Client], name: str, image: bytes) -> list[Row]:
    """Encode `image` on the first node, get it by digest from the others and return one row per node."""
    digest = digest_of(image)
    rows = []
    for node, client in zip(NAMES, clients, strict=True):
        started = time.perf_counter()
        features = await (client.encode(image) if client is clients[0] else client.get(digest.hex()))
        rows.append(Row(name, digest.hex(), node, features, (time.perf_counter() - started) * 1000))
    return rows


def _print_table(rows: Sequence[Row]) -> None:
    echo(f"{'image':<24}{'digest':<14}{'node':<12}{'source':<10}{'ms':>8}")
    for row in rows:
        source = str(row.features.source) if row.features is not None else "missing"
        echo(
            f"{escape_controls(row.image)[:22]:<24}{row.digest[:12]:<14}{row.node:<12}{source:<10}{row.elapsed_ms:8.1f}"
        )


def _print_summary(rows: Sequence[Row]) -> bool:
    """Print a summary and return whether every node served exactly the features that were encoded."""
    encoded = {row.digest: row for row in rows if row.node == NAMES[0]}
    lookups = [row for row in rows if row.node != NAMES[0]]
    identical = [
        row
        for row in lookups
        if row.features is not None
        and (first := encoded[row.digest].features) is not None
        and np.array_equal(row.features.array, first.array)
    ]
    encode_ms = np.median([row.elapsed_ms for row in encoded.values()])
    fetch_ms = np.median([row.elapsed_ms for row in lookups])
    from_peers = sum(row.features is not None and row.features.source == "peer" for row in lookups)
    echo(f"\n{len(identical)} of {len(lookups)} lookups by digest returned bit-identical features:")
    echo(f"{from_peers} from a peer, the rest from a replica in the node's own memory.")
    echo(f"Median: {encode_ms:.1f} ms to encode, {fetch_ms:.1f} ms by digest.")
    stored = [row.features for row in encoded.values() if row.features is not None]
    codecs = " or ".join(sorted({features.codec for features in stored}))
    fidelity = min((features.fidelity for features in stored), default=0.0)
    echo(f"Stored as {codecs}, with a cosine similarity of at least {fidelity:.5f} to the encoder's output.")
    return len(identical) == len(lookups)


if __name__ == "__main__":
    raise SystemExit(main())

"""Measures the latency of a get with an image under network faults, using real processes and sockets.

    python -m benchmarks.waits_lan [--gets N] [--encode-ms MS] [FAULT ...]          (Linux, as root)

Five nodes run on a LAN of namespaces (`devices_lan.py`). On each healthy device, a client sends sequential HTTP
requests to the local node, for images drawn from a shared set. A first pass with source=local bypasses the peers, and
its median defines the time of one encode. Each fault starts right before its gets and ends after them.
"""

from __future__ import annotations

import argparse
import http.client
import json
import random
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from tests.system.nodes import photo

from .devices_lan import NUMBERS, Devices

GETS = 100
ENCODE_MS = 200.0
WARM_GETS = 4


@dataclass(frozen=True, slots=True)
class Get:
    """The source and latency of one response."""

    source: str
    seconds: float


def run_clients(devices: Devices, numbers: Sequence[int], images: str, gets: int, reach: str = "any") -> list[Get]:
    """Run one client on each of these devices, drawing from the same images, and return all results."""
    clients = [
        devices.inside(
            number, "-m", "benchmarks.waits_lan", "--ask", images,
            "--number", number, "--gets", gets, "--reach", reach,
        )
        for number in numbers
    ]  # fmt: skip
    results = [Get(*result) for client in clients for result in json.loads(client.communicate()[0])]
    assert len(results) == gets * len(numbers)
    return results


FAULTS: dict[str, tuple[Sequence[int], Callable[[Devices], None], Callable[[Devices], None]]] = {
    "none": ((1, 3, 4, 5), lambda devices: None, lambda devices: None),
    "one stopped (SIGSTOP)": ((1, 3, 4, 5), lambda devices: devices.stop(2), lambda devices: devices.resume(2)),
    "one 300 ms slow": (
        (1, 3, 4, 5),
        lambda devices: devices.configure_switch("delay", 2, 0.3),
        lambda devices: devices.configure_switch("delay", 2, 0),
    ),
    "10 % loss": (
        (1, 3, 4, 5),
        lambda devices: devices.configure_switch("loss", 1 - 0.9**0.5),
        lambda devices: devices.configure_switch("loss", 0),
    ),
}


def _inject_all(devices: Devices) -> None:
    devices.stop(2)
    devices.configure_switch("delay", 3, 0.3)
    devices.configure_switch("loss", 1 - 0.9**0.5)


def _clear_all(devices: Devices) -> None:
    devices.resume(2)
    devices.configure_switch("delay", 3, 0)
    devices.configure_switch("loss", 0)


FAULTS["all three"] = ((1, 4, 5), _inject_all, _clear_all)


def main() -> None:
    """Print a table with one row per fault, in units of one encode."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gets", type=int, default=GETS, help="on each device, for each fault")
    parser.add_argument("--encode-ms", type=float, default=ENCODE_MS)
    parser.add_argument("--ask", metavar="IMAGES", help=argparse.SUPPRESS)
    parser.add_argument("--number", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--reach", help=argparse.SUPPRESS)
    parser.add_argument("faults", nargs="*", metavar="FAULT", help=f"of {', '.join(FAULTS)}".replace("%", "%%"))
    options = parser.parse_args()
    if options.ask:
        print(json.dumps(_run_client(options.ask, options.number, options.gets, options.reach)))
    else:
        _measure(options.faults or list(FAULTS), options.gets, options.encode_ms / 1000)


def _measure(faults: Sequence[str], gets: int, encode_s: float) -> None:
    with ExitStack() as stack:
        devices = Devices(stack, Path(stack.enter_context(tempfile.TemporaryDirectory())), encode_s)
        devices.wait_for_members()
        for number in NUMBERS:  # One at a time, so that each node learns its uncontended encode latency.
            run_clients(devices, [number], f"warm {number}", WARM_GETS, "local")
        local = sorted(
            get.seconds for get in run_clients(devices, (1, 3, 4, 5), "local", gets, "local") if get.source == "encoder"
        )
        baseline_s = _quantile(local, 0.5)
        print(f"one encode: {1000 * baseline_s:.0f} ms, p99 {_quantile(local, 0.99) / baseline_s:.3f} encodes\n")
        print("| fault | p50 | p99 | slowest | where encoded: p50, p99 | from peers: p50, p99 | gets encoded |")
        print("|---|---|---|---|---|---|---|")
        for name in faults:
            targets, begin, end = FAULTS[name]
            devices.wait_for_members()
            begin(devices)
            results = run_clients(devices, targets, name, gets)
            end(devices)
            print(_line(name, results, baseline_s), flush=True)


def _line(name: str, results: Sequence[Get], baseline_s: float) -> str:
    def cells(source: str, shares: Sequence[float]) -> list[str]:
        seconds = sorted(get.seconds for get in results if source in ("", get.source))
        return [f"{_quantile(seconds, share) / baseline_s:.3f}" for share in shares]

    p50, p99, slowest = cells("", (0.5, 0.99, 1.0))
    encoded, fetched = cells("encoder", (0.5, 0.99)), cells("peer", (0.5, 0.99))
    count = sum(get.source == "encoder" for get in results)
    return (
        f"| {name} | {p50} | **{p99}** | {slowest} | {', '.join(encoded)} | {', '.join(fetched)} "
        f"| {count} of {len(results)} |"
    )


def _quantile(ordered: Sequence[float], share: float) -> float:
    return ordered[min(int(share * len(ordered)), len(ordered) - 1)] if ordered else 0.0


# -- on a device ------------------------------------------------------------------------------------------------------


def _run_client(images: str, number: int, gets: int, reach: str) -> list[tuple[str, float]]:
    """Return the source and latency of sequential gets on one persistent connection."""
    rng = random.Random(f"{images} {number}")
    connection = http.client.HTTPConnection("127.0.0.1", 7440, timeout=60)
    results = []
    for count in range(gets):
        index = count if reach == "local" else rng.randrange(gets)
        name = f"{images} {number if reach == 'local' else ''} {index}"
        image = photo(int.from_bytes(sha256(name.encode()).digest()[:8], "big"))
        started = time.perf_counter()
        connection.request(
            "POST", f"/v1/features?source={reach}", image, {"Accept": "application/vnd.edgecache.payload"}
        )
        response = connection.getresponse()
        response.read()
        elapsed_s = time.perf_counter() - started
        assert response.status == 200, response.status
        results.append((response.headers["EdgeCache-Source"], elapsed_s))
    return results


if __name__ == "__main__":
    main()

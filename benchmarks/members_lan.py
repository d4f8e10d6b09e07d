"""Measures how quickly five real nodes detect membership changes, using real processes and sockets.

    python -m benchmarks.members_lan [--times N] [--minutes M]                      (Linux, as root)

The nodes run on a LAN of namespaces (`devices_lan.py`). On each device, a process polls the local node every 20 ms for
the members and an encoder's current version, and logs each change with a timestamp. Each result is therefore up to 20
ms too high, and includes the effect of other load on this machine.
"""

from __future__ import annotations

import argparse
import http.client
import json
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from hashlib import sha256
from pathlib import Path

from .devices_lan import NUMBERS, Devices, members

POLL_INTERVAL_S = 0.02
DEADLINE_S = 120.0
SPLIT_S = 60.0
LOSS = 1 - 0.9**0.5  # at each end of a link: a tenth of all packets
DIGEST = sha256(b"watched").hexdigest()

States = dict[str, str]
"""A node's view of each member (alive, suspect, dead or left), and the current version under `version`."""


class Watch:
    """Reads the state changes that each device has logged."""

    def __init__(self, stack: ExitStack, devices: Devices, directory: Path) -> None:
        self._files = {number: directory / f"watch-{number}" for number in NUMBERS}
        for number, path in self._files.items():
            watcher = devices.inside(number, "-m", "benchmarks.members_lan", "--watch", path)
            stack.callback(watcher.kill)

    def history(self, number: int) -> list[tuple[float, States]]:
        """Return each change and its time, ignoring a partly written last line."""
        path = self._files[number]
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [(float(at), states) for at, states in map(json.loads, lines)]

    def until(self, numbers: Sequence[int], predicate: Callable[[States], bool], since: float) -> float:
        """Return the seconds from `since` until `predicate` has held on each of these nodes."""
        deadline = time.monotonic() + DEADLINE_S
        first: dict[int, float] = {}
        while len(first) < len(numbers):
            assert time.monotonic() < deadline, f"not within {DEADLINE_S} s by all of {numbers}; by {sorted(first)}"
            for number in set(numbers) - set(first):
                history = [(max(at, since), states) for at, states in self.history(number)]
                start_index = max((index for index, (at, _) in enumerate(history) if at == since), default=0)
                for at, states in history[start_index:]:
                    if predicate(states):
                        first.setdefault(number, at)
            time.sleep(0.1)
        return max(first.values()) - since


def all_alive(states: States) -> bool:
    """Whether five members are alive."""
    return sum(state == "alive" for name, state in states.items() if name != "version") == len(NUMBERS)


def main() -> None:
    """Print a table with one row per event."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--times", type=int, default=5, help="how often each thing happens (5)")
    parser.add_argument("--minutes", type=float, default=5.0, help="how long packets are lost (5)")
    parser.add_argument("--watch", metavar="FILE", help=argparse.SUPPRESS)
    parser.add_argument("--invalidate", metavar="VERSION", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.watch:
        _watch(Path(options.watch))
    elif options.invalidate:
        _invalidate(options.invalidate)
    else:
        _measure(options.times, options.minutes)


def _measure(times: int, minutes: float) -> None:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        devices = Devices(stack, directory, 0.1)
        devices.wait_for_members()
        watch = Watch(stack, devices, directory)
        watch.until(NUMBERS, all_alive, time.monotonic())
        print("| what | seconds, median | worst | times |\n|---|---|---|---|")
        _print_row("killed (`kill -9`), known to all others after", [_killed(devices, watch, n) for n in range(times)])
        _print_row("back after its restart, known to all after", [_restarted(devices, watch, n) for n in range(times)])
        _print_row("unplugged, known to all others after", [_unplugged(devices, watch, n) for n in range(times)])
        _print_row("an invalidation, known to all after", [_invalidated(devices, watch, n) for n in range(times)])
        _print_row(f"two halves for {SPLIT_S:.0f} s, whole again after the healing", [_split(devices, watch)])
        print(f"\n{minutes:g} minutes with a tenth of all packets lost: {_lost(devices, watch, minutes)}")


def _print_row(label: str, seconds: Sequence[float]) -> None:
    median, worst = statistics.median(seconds), max(seconds)
    print(f"| {label} | {median:.2f} | {worst:.2f} | {len(seconds)} |", flush=True)


def _others(number: int) -> list[int]:
    return [other for other in NUMBERS if other != number]


def _killed(devices: Devices, watch: Watch, turn: int) -> float:
    number = 1 + turn % len(NUMBERS)
    at = time.monotonic()
    devices.kill(number)
    elapsed_s = watch.until(_others(number), lambda states: states.get(f"n{number}") not in ("alive", "suspect"), at)
    devices.restart(number)
    watch.until(NUMBERS, all_alive, time.monotonic())
    return elapsed_s


def _restarted(devices: Devices, watch: Watch, turn: int) -> float:
    number = 1 + turn % len(NUMBERS)
    at = time.monotonic()
    devices.kill(number)
    watch.until(_others(number), lambda states: states.get(f"n{number}") not in ("alive", "suspect"), at)
    devices.restart(number)
    return watch.until(_others(number), all_alive, time.monotonic())


def _unplugged(devices: Devices, watch: Watch, turn: int) -> float:
    number = 1 + turn % len(NUMBERS)
    at = time.monotonic()
    devices.configure_switch("split", number)
    elapsed_s = watch.until(_others(number), lambda states: states.get(f"n{number}") not in ("alive", "suspect"), at)
    devices.configure_switch("split")
    watch.until(NUMBERS, all_alive, time.monotonic())
    return elapsed_s


def _invalidated(devices: Devices, watch: Watch, turn: int) -> float:
    process = devices.inside(1, "-m", "benchmarks.members_lan", "--invalidate", turn + 1)
    at = float(process.communicate()[0])
    return watch.until(NUMBERS, lambda states: states["version"] == str(turn + 1), at)


def _split(devices: Devices, watch: Watch) -> float:
    devices.configure_switch("split", 1, 2)
    time.sleep(SPLIT_S)
    at = time.monotonic()
    devices.configure_switch("split")
    return watch.until(NUMBERS, all_alive, at)


def _lost(devices: Devices, watch: Watch, minutes: float) -> str:
    started = time.monotonic()
    devices.configure_switch("loss", LOSS)
    time.sleep(60 * minutes)
    devices.configure_switch("loss", 0)
    history = [states for number in NUMBERS for at, states in watch.history(number) if at > started]
    suspected = sum("suspect" in states.values() for states in history)
    dead = sum("dead" in states.values() for states in history)
    return f"{dead} false deaths, {suspected} suspicions seen"


# -- on a device ------------------------------------------------------------------------------------------------------


def _watch(path: Path) -> None:
    with path.open("w") as file:
        before: States = {}
        while True:
            try:
                states = _states()
            except (OSError, http.client.HTTPException, ValueError):
                states = {"version": "none"}  # This device's node is down.
            if states != before:
                before = states
                file.write(json.dumps([time.monotonic(), states]) + "\n")
                file.flush()
            time.sleep(POLL_INTERVAL_S)


def _states() -> States:
    connection = http.client.HTTPConnection("127.0.0.1", 7440, timeout=5)
    try:
        states = {member["name"]: member["state"] for member in members(connection)}
        connection.request("GET", f"/v1/features/{DIGEST}?encoder=watched")
        response = connection.getresponse()
        detail = json.loads(response.read())["detail"]  # A 404: "watched@VERSION: this node does not know ..."
        return states | {"version": detail.partition("@")[2].partition(":")[0]}
    finally:
        connection.close()


def _invalidate(version: str) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", 7440, timeout=10)
    body = json.dumps({"encoder": "watched", "version": version})
    print(time.monotonic())
    connection.request("POST", "/v1/invalidations", body, {"Content-Type": "application/json"})
    assert connection.getresponse().status == 200


if __name__ == "__main__":
    main()

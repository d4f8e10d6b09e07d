"""Measures how many results arrive in time when cameras send more than the encoders can do. It needs Linux and root.

    python -m benchmarks.cluster.overload [--members 1 3] [--kilobytes 50 4000] [--callers client http]
        [--loads 0.5 1.5 10]

Keyed nodes in network namespaces run a model that sleeps. Six cameras on the first device send new images at fixed
intervals, and give up after four encode times. Our client announces that, whereas a plain HTTP caller just disconnects.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import math
import os
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from typing import NamedTuple

import aiohttp
import edgecache
from edgecache.client.environment import load_cluster_keys

from tests.system.lan import Lan
from tests.system.scenarios.devices import ROOT, Site
from tests.system.scenarios.workers import add_folder, add_worker

CAMERAS = 6
TIMEOUT_ENCODES = 4
WARMUP_ENCODES = 10
URL = "http://127.0.0.1:7440"
PHOTOGRAPH = min((path.read_bytes() for path in (ROOT / "docs/photos").glob("*.jpg")), key=len)


class Outcome(NamedTuple):
    goodput: float
    """The results in time, as a share of what the encoders can compute."""
    shares: list[float]
    """Each camera's results, relative to an equal share of what was possible."""
    recovery_encodes: float
    """How long the first request after the load took, or infinity if it failed."""


async def run_cameras(send, encode_s, capacity_per_s, load, encodes, *, is_synchronized=False):
    """Call `send(camera, timeout_s)`, which returns whether it got a result, and count for `encodes` encode times."""
    now = asyncio.get_running_loop().time
    began = now()
    count_from = began + WARMUP_ENCODES * encode_s
    count_until = count_from + encodes * encode_s
    timeout_s = TIMEOUT_ENCODES * encode_s
    counts = [0] * CAMERAS

    async def send_frame(camera):
        sent_at = now()
        if await send(camera, timeout_s) and now() - sent_at <= timeout_s and count_from <= now() < count_until:
            counts[camera] += 1

    frames = []
    while now() < count_until:
        camera = len(frames) % CAMERAS
        position = len(frames) - camera if is_synchronized else len(frames)
        await asyncio.sleep(began + position / (load * capacity_per_s) - now())
        frames.append(asyncio.ensure_future(send_frame(camera)))
    await asyncio.gather(*frames)
    ended = now()
    recovery_s = now() - ended if await send(CAMERAS, 100 * encode_s) else math.inf
    possible = capacity_per_s * encodes * encode_s
    fair_count = min(1, load) * possible / CAMERAS
    return Outcome(sum(counts) / possible, [count / fair_count for count in counts], recovery_s / encode_s)


async def run_on_device(caller, kilobytes, *settings):
    padded = PHOTOGRAPH + os.urandom(max(0, 1000 * kilobytes - len(PHOTOGRAPH)))
    stack = AsyncExitStack()
    clients = {}
    headers = {"Authorization": f"Bearer {load_cluster_keys()[0].token}"}

    async def send_with_client(camera, timeout_s):
        if camera not in clients:
            clients[camera] = edgecache.Client(URL, timeout_s=timeout_s)
            stack.push_async_exit(clients[camera])
        try:
            await clients[camera].encode(padded + os.urandom(16))
        except (edgecache.NoNodeAnswers, edgecache.Refused):
            return False
        return True

    async def send_over_http(camera, timeout_s):
        connector = aiohttp.TCPConnector(local_addr=(f"127.0.0.{camera + 1}", 0))
        try:
            async with (
                aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(timeout_s)) as session,
                session.post(f"{URL}/v1/features", data=padded + os.urandom(16), headers=headers) as response,
            ):
                await response.read()
                return response.status == 200
        except (asyncio.TimeoutError, aiohttp.ClientError):
            return False

    async with stack:
        print(json.dumps(await run_cameras(send_with_client if caller == "client" else send_over_http, *settings)))


def measure(site, members, kilobytes, caller, load, results):
    # Sending, receiving and hashing 4 MB takes 60 ms without SHA instructions, and all devices share the cores.
    encode_s = max(0.5, members * kilobytes / 4000)
    devices = [add_worker(site, encode_s) for _ in range(members)]
    for device in devices:
        device.wait_for_members(members)
    devices[0].succeed(f"edgecache put {add_folder(site, 3 * members, [PHOTOGRAPH])}")
    settings = json.dumps([caller, kilobytes, encode_s, members / encode_s, load, results / members])
    output, errors = devices[0].spawn(f"python -m benchmarks.cluster.overload --on-device '{settings}'").communicate()
    assert output, errors
    return Outcome(*json.loads(output))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, nargs="+", default=[1, 3])
    parser.add_argument("--kilobytes", type=int, nargs="+", default=[50, 4000])
    parser.add_argument("--callers", choices=["client", "http"], nargs="+", default=["client", "http"])
    parser.add_argument("--loads", type=float, nargs="+", default=[0.5, 1.5, 10])
    parser.add_argument("--results", type=int, default=48, help="how many results the encoders have time for in a run")
    parser.add_argument("--on-device", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.on_device:
        asyncio.run(run_on_device(*options.on_device))
        return
    print(
        "| Members | Image, KB | Caller | Load | In time ÷ capacity | Shares of the cameras | Next request, encodes |"
    )
    print("|--:|--:|---|--:|--:|---|--:|")
    for case in itertools.product(options.members, options.kilobytes, options.callers, options.loads):
        with tempfile.TemporaryDirectory() as directory:
            site = Site(Lan(), Path(directory))
            try:
                site.lan.add_switch()
                outcome = measure(site, *case, options.results)
            finally:
                site.close()
                site.lan.remove()
        shares = " ".join(f"{share:.2f}" for share in outcome.shares)
        cells = *map(str, case), f"{outcome.goodput:.2f}", shares, f"{outcome.recovery_encodes:.1f}"
        print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()

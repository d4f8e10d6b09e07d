"""The commands of `edgecache` about nodes and keys: each asks, prints, and returns the exit status."""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import signal
import sys
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from ...common.logs import escaped
from ...common.network.cluster_key import new_key, read_keys, retire, rotate
from ...protocol.errors import InvalidValue
from ...protocol.keys import check_names
from ..errors import NoNodeAnswers, Refused
from ..transports.urls import checked
from . import top as client_top
from .keyboard import keys
from .show import DONE, NO_NODE, NOT_FOUND, checks_lines, peers_lines, status_lines

if TYPE_CHECKING:
    from ..client import Client

TOP_INTERVAL_MIN_S, TOP_INTERVAL_MAX_S = 0.1, 3600.0


# -- the cluster ------------------------------------------------------------------------------------------------


async def invalidate(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache invalidate`: make a version current, now or when a node runs it."""
    invalidation = partial(cache.invalidation, arguments.encoder, arguments.version, now=arguments.now)
    try:
        answer = await invalidation(known=not arguments.new)
    except Refused as refusal:
        if refusal.status != 400 or "`known`" not in refusal.detail:
            raise
        answer = await invalidation()  # the node is of an older release
    done = f"{arguments.encoder}: {answer['forgotten']} older feature(s) gone from this node, and the others told"
    print(json.dumps(answer) if arguments.json else escaped(str(answer.get("detail", done))))
    return DONE


async def clear(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache clear`: delete all features of an encoder, after confirmation."""
    name = arguments.encoder
    check_names(name, None)
    if not arguments.yes and not _confirm(f"Delete all features of {name} from every device and the cloud?"):
        print("Nothing was deleted.", file=sys.stderr)
        return NOT_FOUND
    dropped = await cache.clear(name, known=not arguments.new)
    done = f"Cleared {name}. Copies deleted: {dropped}. Devices that are off will delete theirs when they return."
    print(json.dumps({"encoder": name, "forgotten": dropped}) if arguments.json else done)
    return DONE


def _confirm(question: str) -> bool:
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin is not None and sys.stdin.isatty():
        signal.signal(signal.SIGINT, signal.default_int_handler)  # asyncio's handler cannot interrupt a read.
    if sys.stdin is None or not (answer := sys.stdin.readline(80)):
        print(file=sys.stderr)
        raise InvalidValue("no confirmation on standard input; pass --yes to skip the question")
    return answer.strip().lower() in ("y", "yes")


async def status(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache status`: the node and its counters."""
    cluster, stats = await cache.cluster(), await cache.stats()
    lines = [json.dumps({"cluster": cluster, "stats": stats})] if arguments.json else status_lines(cluster, stats)
    print("\n".join(lines))
    return DONE


async def peers(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache peers`: the members."""
    cluster = await cache.cluster()
    print(json.dumps(cluster["members"]) if arguments.json else "\n".join(peers_lines(cluster)))
    return DONE


async def top(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache top`: what every member does; once, or on a terminal until q or Ctrl-C."""
    interval_s = arguments.interval
    if not TOP_INTERVAL_MIN_S <= interval_s <= TOP_INTERVAL_MAX_S:
        raise InvalidValue(f"interval {interval_s}: expected {TOP_INTERVAL_MIN_S} to {TOP_INTERVAL_MAX_S:g} seconds")
    before = await _reading(cache)
    if arguments.json or not sys.stdout.isatty():
        await asyncio.sleep(interval_s)
        now = await _reading(cache)
        rows = client_top.members(before, now)
        print(json.dumps(rows) if arguments.json else "\n".join(client_top.lines(rows)))
        if not arguments.cluster_key and client_top.needs_key(now):
            print(f"edgecache: {client_top.NEEDS_KEY}", file=sys.stderr)
        return DONE
    with keys() as pressed:
        try:
            await _top_until(pressed, cache, before, interval_s, has_key=bool(arguments.cluster_key))
        except asyncio.CancelledError:  # the user pressed Ctrl-C
            print()
    return DONE


async def _top_until(
    pressed: asyncio.Queue[str], cache: Client, before: client_top.Reading, interval_s: float, *, has_key: bool
) -> None:
    while await _pause(pressed, interval_s) != "q":
        size = shutil.get_terminal_size()
        try:
            now = await _reading(cache)
            lines = client_top.lines(client_top.members(before, now), size.columns)
            if not has_key and client_top.needs_key(now):
                lines += ["", client_top.NEEDS_KEY]
            before = now
        except NoNodeAnswers as error:  # it may come back
            lines = [escaped(str(error))]
        node = before.cluster["node"]
        title = escaped(f"cluster {node.get('cluster', '?')}, as {node['name']} sees it, {time.strftime('%H:%M:%S')}")
        title += "; q ends"
        shown = [title, "", *lines][: size.lines - 1]
        # Cursor home, each line cut to the width and cleared to its end, then all below cleared: no flicker.
        sys.stdout.write("\x1b[H" + "".join(f"{line[: size.columns]}\x1b[K\n" for line in shown) + "\x1b[J")
        sys.stdout.flush()


async def _pause(pressed: asyncio.Queue[str], interval_s: float) -> str:
    """The key that was pressed within that time, or an empty text."""
    try:
        async with asyncio.timeout(interval_s):
            return await pressed.get()
    except TimeoutError:
        return ""


async def _reading(cache: Client) -> client_top.Reading:
    cluster, urls = await cache.members()
    stats = await cache.stats_of(set(urls.values()))
    return client_top.Reading(time.monotonic(), cluster, {member: stats.get(url) for member, url in urls.items()})


async def bench(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache bench`: how long the node takes."""
    from .bench import bench as measure

    times = await measure(cache, arguments.elsewhere, arguments.count)
    print(json.dumps(times.fields()) if arguments.json else "\n".join(times.lines()))
    return DONE


async def doctor(cache: Client, arguments: argparse.Namespace) -> int:
    """`edgecache doctor`: what is wrong with the network."""
    from .doctor import ask_cluster, examine  # imports zeroconf, which other commands do not need

    key_file = arguments.cluster_key
    tokens = [key.token for key in read_keys(Path(key_file))] if key_file is not None else []
    url = checked(arguments.url)
    checks = await examine(url, tokens)
    print("\n".join(checks_lines(checks, as_json=arguments.json)))
    if all(check.ok is not False for check in checks):
        return DONE
    return NO_NODE if isinstance(await ask_cluster(url, tokens), str) else NOT_FOUND


# -- keys -------------------------------------------------------------------------------------------------------


def key_new(arguments: argparse.Namespace) -> int:
    """`edgecache key new`: a key for a cluster."""
    new_key(Path(arguments.file))
    if arguments.json:
        print(json.dumps({"file": arguments.file}))
    else:
        print(f"{arguments.file}: a new cluster key. Copy it to every device (scp -p) and start each node with")
        print(f"edgecache-node --cluster-key {arguments.file} --listen 0.0.0.0:7440")
    return DONE


def key_rotate(arguments: argparse.Namespace) -> int:
    """`edgecache key rotate`: begin to change the key of a running cluster."""
    rotate(Path(arguments.file))
    if arguments.json:
        print(json.dumps({"file": arguments.file}))
    else:
        print(f"{arguments.file}: has a new key, and takes the former one too. Copy it to every device (scp -p) and")
        print(f"restart the nodes one after another; then edgecache key retire {arguments.file}, and the same again.")
    return DONE


def key_retire(arguments: argparse.Namespace) -> int:
    """`edgecache key retire`: end the change of a key."""
    retire(Path(arguments.file))
    if arguments.json:
        print(json.dumps({"file": arguments.file}))
    else:
        print(f"{arguments.file}: the former key is gone from it. Copy it to every device (scp -p) and restart")
        print("the nodes one after another: from then on the former key opens nothing.")
    return DONE


def key_token(arguments: argparse.Namespace) -> int:
    """`edgecache key token`: what to put behind `Authorization: Bearer`."""
    token = read_keys(Path(arguments.file))[0].token
    print(json.dumps({"token": token}) if arguments.json else token)
    return DONE

"""The job whose devices have links of their own. It needs root, for network namespaces."""

from __future__ import annotations

import io
import subprocess
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np
from edgecache import SyncClient

from tests.system.lan import Lan
from tests.system.nodes import Response

from .counts import BATCHES, FAILED, SLOW, SLOWEST
from .model import NAME, features_of, make_digests
from .namespaces import enter_namespace
from .site import Device, Site

HOLDERS = Device("left", 256, 0, link=1), Device("right", 256, 0, link=2)
READER = Device("reader", 2, 0, flags=("--eviction", "lru"), link=3)  # LRU keeps nothing for the next round.
READERS = 8
HEALTHY_MBIT = 20.0  # One such link answers all readers in 0.3 s.
WEAK_MBIT = 0.5
SLOW_S = 3.0
WEAK_S = 4.0
ROUNDS = 20  # Chance decides how many readers each weakening catches.
BATCH = 128
BATCH_MBIT = 60.0
BATCH_SLOWDOWN = 6  # Too mild for a hedge.


def weak_link(site: Site) -> None:
    """Eight programs read entries that two other devices both hold, and one then reads them in batches.

    The link of each holder weakens in turn.
    """
    lan = site.add_lan(*HOLDERS, READER)
    site.start(*HOLDERS, READER)
    digests = make_digests(240)
    for digest in digests:
        _store_on_both(site, digest)
    for holder in HOLDERS:
        _limit(lan, holder, HEALTHY_MBIT)
    site.begin(quiet_s=4.0)
    for turn in range(ROUNDS):
        _read_while_weakening(site, lan, HOLDERS[turn % 2], digests)
    _read_batches(site, lan, digests[:BATCH])
    site.finish(digests, quiet_s=2.0)
    # The reader's few hits in memory also came over the links. 0.8.0 has about 20 and the slower 0.9.0 about 50, so
    # judging them apart would count less waiting as a loss.
    site.counts["hits: peer"] += site.counts.pop("hits: memory")


def _read_while_weakening(site: Site, lan: Lan, holder: Device, digests: Sequence[str]) -> None:
    recovery = threading.Timer(WEAK_S, _limit, (lan, holder, HEALTHY_MBIT))

    def read(digest: str) -> tuple[Response, float]:
        if digest == digests[len(digests) // 2]:
            _limit(lan, holder, WEAK_MBIT)
            recovery.start()
        started = time.monotonic()
        response = site.nodes[READER.name].get(_path_of(digest))
        return response, time.monotonic() - started

    with ThreadPoolExecutor(READERS) as pool:
        for digest, (response, elapsed_s) in zip(digests, pool.map(read, digests), strict=True):
            site.counts[SLOW] += elapsed_s > SLOW_S
            site.counts[SLOWEST] = max(site.counts[SLOWEST], elapsed_s)
            if response.status == 200:
                site.check_array(response.array(), features_of(digest))
            else:
                site.counts[FAILED] += 1
    recovery.join()


def _read_batches(site: Site, lan: Lan, digests: Sequence[str]) -> None:
    """Time two batches over healthy links, and two while each holder is slower."""
    for holder in HOLDERS:
        _limit(lan, holder, BATCH_MBIT)
    with enter_namespace(lan.inside(READER.link)[-1]):  # The client's thread inherits the namespace.
        client = site.connect(READER)
        _time_batch(site, client, digests)  # The reader's estimates date from the weak links.
        site.counts[f"{BATCHES}: healthy"] = sum(_time_batch(site, client, digests) for _ in range(2))
        for holder in HOLDERS:
            _limit(lan, holder, BATCH_MBIT / BATCH_SLOWDOWN)
            site.counts[f"{BATCHES}: one slow"] += sum(_time_batch(site, client, digests) for _ in range(2))
            _limit(lan, holder, BATCH_MBIT)


def _time_batch(site: Site, client: SyncClient, digests: Sequence[str]) -> float:
    started = time.monotonic()
    hits = client.get_many(digests)
    elapsed_s = time.monotonic() - started
    for digest in digests:
        if digest in hits:
            site.check_array(hits[digest].array, features_of(digest))
        else:
            site.counts[FAILED] += 1
    return elapsed_s


def _store_on_both(site: Site, digest: str) -> None:
    file = io.BytesIO()
    np.save(file, features_of(digest))
    site.nodes[HOLDERS[0].name].request("PUT", _path_of(digest), file.getvalue(), Content_Type="application/x-npy")
    for holder in HOLDERS:  # A read leaves a copy, whichever devices own the entry.
        site.counts[FAILED] += site.nodes[holder.name].get(_path_of(digest)).status != 200


def _limit(lan: Lan, device: Device, mbit: float) -> None:
    """Limit what `device` sends."""
    command = f"tc qdisc replace dev eth0 root tbf rate {mbit}mbit burst 16kb latency 50ms"
    subprocess.run([*lan.inside(device.link), *command.split()], check=True)


def _path_of(digest: str) -> str:
    return f"/v1/features/{digest}?encoder={NAME}&version=1"

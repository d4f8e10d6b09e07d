"""Compares the CPU time of each operation with redis-py (hiredis) and diskcache, which store float32 bytes."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from http.client import HTTPConnection
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
from edgecache import SyncClient

from benchmarks.support import images, servers
from benchmarks.support.report import Table
from benchmarks.support.servers import wait_for_shared_memory

DIM, BATCH, ROUNDS = 768, 32, 22  # The first round warms up.
CALLS = {1: 128, 196: 32}  # Per round, by the number of tokens.
MODEL_S = 0.005
LABEL = {"camera": "door", "time": 1e9}
_TITLE = "CPU time of client and servers per call, in µs, and edgecache's speedup"
_HEADINGS = ("Operation", "Features", "edgecache", "redis-py", "diskcache", "Against redis-py", "Against diskcache")


@dataclass
class Store:
    """One contender's operations on arrays, and the processes that work for it."""

    get: Callable[[str], Any]
    get_many: Callable[[list[str]], Any]
    has: Callable[[str], Any]
    put: Callable[[str, np.ndarray], Any]
    put_many: Callable[[dict[str, np.ndarray]], Any]
    label: Callable[[str], Any]
    processes: Sequence[servers.Server] = ()
    client: SyncClient | None = None

    def encode(self, path: Path, model: Callable[[Path], np.ndarray]) -> np.ndarray:
        if self.client is not None:
            return self.client.encode(path, encode=model).array
        if (array := self.get(key := sha256(path.read_bytes()).hexdigest())) is None:
            self.put(key, array := model(path))
        return array

    def server_cpu_s(self) -> float:
        # This is the clock ID that clock_getcpuclockid(3) returns on Linux.
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in self.processes)


def compare(directory: Path = images.BUNDLED) -> list[Table]:
    """Measure every operation, with the contenders taking turns in short bursts."""
    servers.retain_freed_memory()
    photo = min(directory.glob("*.jpg"), key=lambda path: path.stat().st_size)
    with tempfile.TemporaryDirectory() as folder, _rivals(folder) as rivals:
        with servers.node("--disk", "1GiB") as node, _connect(node) as ours:
            stores = [ours, *rivals]
            rows = [row for tokens in CALLS for row in _local_rows(stores, tokens)]
            rows.append(_http_row(node, ours, rivals))
            encode = partial(Store.encode, model=lambda _: _features(1))
            title = f"`encode(path)` hit, {photo.stat().st_size // 1000} kB"
            rows.append(_measure(title, 1, stores, encode, [photo] * ROUNDS * CALLS[1]))
            latency = _added_latency(stores, photo.read_bytes(), Path(folder))
        rows += [_disk_row(rivals, tokens) for tokens in CALLS]
        rows += _peer_rows(rivals)
    return [Table(_TITLE, _HEADINGS, rows), latency]


def _local_rows(stores: list[Store], tokens: int) -> Iterator[Sequence[str]]:
    array, keys, absent = _features(tokens), _keys("stored", tokens), _keys("absent", tokens)

    def batches(keys: list[str]) -> list[list[str]]:
        return [keys[start : start + BATCH] for start in range(0, len(keys), BATCH)]

    servers.touch_free_memory()
    yield _measure("Put", tokens, stores, lambda store, key: store.put(key, array), keys)
    items = [dict.fromkeys(batch, array) for batch in batches(_keys("bulk", tokens))]
    servers.touch_free_memory()
    yield _measure(f"{BATCH} puts", tokens, stores, lambda store, batch: store.put_many(batch), items)
    assert all(len(store.get_many(keys)) == len(keys) for store in stores)
    yield _measure("Memory hit", tokens, stores, lambda store, key: store.get(key), keys)
    yield _measure(
        f"{BATCH} memory hits", tokens, stores, lambda store, batch: store.get_many(batch), 4 * batches(keys)
    )
    if tokens == 1:
        yield _measure("Miss", tokens, stores, lambda store, key: store.get(key), absent)
        yield _measure("`has`, present", tokens, stores, lambda store, key: store.has(key), keys)
        yield _measure("`has`, absent", tokens, stores, lambda store, key: store.has(key), absent)
        yield _measure("Label", tokens, stores, lambda store, key: store.label(key), keys)
        assert sum(1 for _ in stores[0].client.entries(camera=LABEL["camera"])) == len(keys)


def _http_row(node: servers.Server, ours: Store, rivals: list[Store], tokens: int = 196) -> Sequence[str]:
    """Read what `_local_rows` has stored as .npy files, over one connection of the standard library."""

    def get(key: str) -> np.ndarray:
        connection.request("GET", f"/v1/features/{key}?encoder=bench&version=1")
        return np.frombuffer(connection.getresponse().read(), np.float32)[-tokens * DIM :].reshape(tokens, DIM)

    with closing(HTTPConnection(*node.http)) as connection:
        stores = [replace(ours, get=get), *rivals]
        return _measure("HTTP hit", tokens, stores, lambda store, key: store.get(key), _keys("stored", tokens))


def _disk_row(rivals: list[Store], tokens: int) -> Sequence[str]:
    memory = "1MiB" if tokens == 1 else "4MiB"
    with servers.node("--disk", "1GiB", "--eviction", "lru", memory=memory) as node, _connect(node) as ours:
        keys = _keys("disk", tokens)
        ours.put_many(dict.fromkeys(_keys("filler", tokens) + keys, _features(tokens)))  # `keys` bypass memory.
        ours.client.put("name:last", _features(tokens), durable=True)  # This drains the write queue.
        return _tier_row("disk", tokens, ours, rivals, keys)


def _peer_rows(rivals: list[Store]) -> Iterator[Sequence[str]]:
    flags = "--replicas", "1", "--disk", "0"
    with (
        servers.node(*flags) as far,
        servers.node(*flags, "--seed", "{}:{}".format(*far.address)) as near,
        _connect(far) as writer,
        _connect(near, far) as ours,
    ):
        while min(len(store.client.members()[1]) for store in (writer, ours)) < 2:
            time.sleep(0.1)
        for tokens, calls in CALLS.items():
            keys = _keys("peer", tokens, 3)
            array = _features(tokens)  # Equal arrays would travel as deltas once the link has seemed slow.
            writer.put_many((key, np.roll(array, number, axis=1)) for number, key in enumerate(keys))
            remote = [key for key in keys if ours.client.held(key).source == "peer"]
            yield _omit_diskcache(_tier_row("peer", tokens, ours, rivals, remote[: ROUNDS * calls]))
        row = _measure("Miss, two nodes", 1, [ours, *rivals], lambda store, key: store.get(key), _keys("absent", 1))
        yield _omit_diskcache(row)


def _omit_diskcache(row: Sequence[str]) -> Sequence[str]:
    """diskcache has no peers, so its cells would compare a local read with a fetch over the network."""
    return ["" if "diskcache" in heading else cell for heading, cell in zip(_HEADINGS, row, strict=True)]


def _tier_row(tier: str, tokens: int, ours: Store, rivals: list[Store], keys: list[str]) -> Sequence[str]:
    for store in rivals:
        store.put_many(dict.fromkeys(keys, _features(tokens)))
    before = ours.client.stats()["hits"][tier]
    row = _measure(f"{tier.title()} hit", tokens, [ours, *rivals], lambda store, key: store.get(key), keys)
    assert ours.client.stats()["hits"][tier] - before >= 0.95 * len(keys), f"too few hits came from the {tier}"
    return row


def _measure(
    title: str, tokens: int, stores: list[Store], call: Callable[[Store, Any], Any], inputs: list[Any]
) -> Sequence[str]:
    """Return a row with each store's median CPU time per call. Results are kept until the end of their burst."""
    count, times = len(inputs) // ROUNDS, [[] for _ in stores]
    for start in range(0, ROUNDS * count, count):
        for store, samples in zip(stores, times, strict=True):
            before = store.server_cpu_s() + time.process_time()
            results = [call(store, value) for value in inputs[start : start + count]]
            samples.append(1e6 * (time.process_time() + store.server_cpu_s() - before) / count)
            del results
    ours, *others = (median(samples[1:]) for samples in times)
    return (
        title,
        f"{tokens} × {DIM}",
        *(f"{us:,.1f}" for us in (ours, *others)),
        *(f"{us / ours:.2f}×" for us in others),
    )


def _added_latency(stores: list[Store], photo: bytes, folder: Path) -> Table:
    """Measure the wall time around a model that sleeps, as one on an accelerator does, for new files."""
    array, inside, added = _features(1), [], [[] for _ in stores]

    def model(_path: Path) -> np.ndarray:
        started = time.perf_counter()
        time.sleep(MODEL_S)
        inside.append(time.perf_counter() - started)
        return array

    for number in range(ROUNDS):
        paths = [folder / f"{number}-{index}.jpg" for index in range(BATCH)]
        for path in paths:
            path.write_bytes(photo + path.name.encode())
        for store, samples in zip(stores, added, strict=True):
            for path in paths:
                started = time.perf_counter()
                store.encode(path, model)
                samples.append(1000 * (time.perf_counter() - started - inside.pop()))
    rows = [(f"p{rank}", *(f"{np.percentile(samples, rank):.2f}" for samples in added)) for rank in (10, 50, 90)]
    return Table("Latency added to a 5 ms model on a miss, in ms", ("", "edgecache", "redis-py", "diskcache"), rows)


@contextmanager
def _connect(*nodes: servers.Server) -> Iterator[Store]:
    with SyncClient("http://{}:{}".format(*nodes[0].http), encoder="bench", version="1") as client:
        wait_for_shared_memory(client)
        yield Store(
            lambda key: None if (hit := client.get(key)) is None else hit.array,
            lambda keys: [hit.array for hit in client.get_many(keys).values()],
            client.has,
            client.put,
            client.put_many,
            partial(client.label, **LABEL),
            nodes,
            client,
        )


@contextmanager
def _rivals(folder: str) -> Iterator[list[Store]]:
    import diskcache
    import redis

    assert redis.utils.HIREDIS_AVAILABLE, "install hiredis, without which redis-py is slower"

    def decode(data: bytes | None) -> np.ndarray | None:
        return None if data is None else np.frombuffer(data, np.float32).reshape(-1, DIM)

    def put_in_transaction(items: dict[str, np.ndarray]) -> None:
        with files.transact():
            for key, array in items.items():
                files.set(key, array.tobytes())

    with servers.redis() as server, diskcache.Cache(folder, size_limit=2**33) as files:
        client = redis.Redis(*server.address)
        yield [
            Store(
                lambda key: decode(client.get(key)),
                lambda keys: [decode(data) for data in client.mget(keys)],
                client.exists,
                lambda key, array: client.set(key, array.tobytes()),
                lambda items: client.mset({key: array.tobytes() for key, array in items.items()}),
                lambda key: client.hset(f"labels:{key}", mapping=LABEL),
                [server],
            ),
            Store(
                lambda key: decode(files.get(key)),
                lambda keys: [decode(files.get(key)) for key in keys],
                files.__contains__,
                lambda key, array: files.set(key, array.tobytes()),
                put_in_transaction,
                lambda key: files.set(f"labels:{key}", LABEL),
            ),
        ]


def _features(tokens: int) -> np.ndarray:
    return np.random.default_rng(0).standard_normal((tokens, DIM), np.float32)


def _keys(label: str, tokens: int, factor: int = 1) -> list[str]:
    return [sha256(f"{label} {tokens} {n}".encode()).hexdigest() for n in range(factor * ROUNDS * CALLS[tokens])]

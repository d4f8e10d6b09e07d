"""Tests that durable entries survive kill -9 and that torn or misplaced data is never served."""

from __future__ import annotations

import random
import subprocess
import time
from pathlib import Path

import pytest
from edgecache.protocol.errors import CorruptPayload

from tests import forks

from .disk_writer import KEYS, content, generation_of, key, store_in

ROUNDS = 24
ROUNDS_SOAK = 200


def run_and_kill_writer(path: Path, rng: random.Random, generation: int) -> list[str]:
    """Start a writer at `generation`, kill it after a random delay and return its output lines."""
    process = forks.EDGECACHE.start(
        ["-m", "tests.system.disk_writer", str(path), str(rng.random()), str(generation)],
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    time.sleep(rng.random() * 0.3)
    process.kill()
    lines = process.stdout.read().splitlines()
    process.stdout.close()
    process.wait()
    return lines


async def verify_store(path: Path, durable: dict[int, int]) -> dict[int, int]:
    """Reopen the store, assert that every durable key is intact and return each readable key's generation."""
    store = store_in(path)
    store.start()
    try:
        await store.ready()
        assert store.last_error is None
        store.check()
        found: dict[int, int] = {}
        for number in range(KEYS):
            try:
                data = await store.get(key(number))
            except CorruptPayload:  # SIGKILL can interrupt a write between two pages. A node treats this as a miss.
                data = None
            if data is None:
                assert number not in durable, f"key {number} was durable in generation {durable[number]} and is missing"
                continue
            generation = generation_of(number, data)
            assert generation is not None, f"key {number} holds {bytes(data[:40])!r}…"
            found[number] = generation
    finally:
        await store.close()
    return found


async def kill_repeatedly(path: Path, rounds: int) -> None:
    rng = random.Random(rounds)
    durable: dict[int, int] = {}
    for _ in range(rounds):
        for line in run_and_kill_writer(path, rng, max(durable.values(), default=0) + 1):
            generation, *numbers = map(int, line.split())
            durable.update(dict.fromkeys(numbers, generation))
        found = await verify_store(path, durable)
        assert all(found[number] >= generation for number, generation in durable.items()), "a stale value returned"
        durable = found  # Anything that survived one kill must survive the next.
    # Check that the writers made progress. The exact count depends on the random keys and on machine load.
    assert len(durable) > KEYS // 2


async def test_torn_record_is_accepted_only_if_it_was_never_durable(tmp_path: Path) -> None:
    async def write_torn_record() -> None:
        store, data = store_in(tmp_path), content(1, 1)
        store.start()
        await store.ready()
        store.put(key(1), memoryview(data))
        await store.close()
        segment = tmp_path / "segment-00000000"
        segment.write_bytes(segment.read_bytes().replace(data, data[:4000].ljust(len(data), b"\0")))

    await write_torn_record()
    assert await verify_store(tmp_path, {}) == {}
    await write_torn_record()
    with pytest.raises(AssertionError, match="key 1 was durable"):
        await verify_store(tmp_path, {1: 1})


async def test_a_writer_killed_two_dozen_times(tmp_path: Path) -> None:
    await kill_repeatedly(tmp_path, ROUNDS)


@pytest.mark.soak
@pytest.mark.timeout(900)
async def test_a_writer_killed_two_hundred_times(tmp_path: Path) -> None:
    await kill_repeatedly(tmp_path, ROUNDS_SOAK)

"""Tests for the shared-memory index and its page accounting."""

from __future__ import annotations

import mmap
import os

import numpy as np
import pytest
from edgecache.node.tiers.memory import shared as module
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.shared import SharedMemory
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.shared_memory import chain_index

from .helpers import MIB, starts, store

ENCODER = EncoderIdentity.declared("mine", "1")


def payload(image: int | bytes, tokens: int = 16) -> payloads.Payload:
    digest = image if isinstance(image, bytes) else image.to_bytes(32, "big")
    array = np.random.default_rng(digest[-1]).standard_normal((tokens, 64), dtype=np.float32)
    return payloads.encode(array, FeatureKey(digest, ENCODER))


def test_the_index_follows_the_store() -> None:
    shared, memory = store()
    rng = np.random.default_rng(0)
    entries = {image: payload(image, int(rng.choice([3, 16, 100, 1000]))) for image in range(200)}
    for step, image in enumerate(rng.integers(0, len(entries), 3000).tolist()):
        if step % 7 == 0:
            memory.remove(entries[image].key.packed)
        else:
            memory.put(entries[image])
        if step % 500 == 0:
            shared.check(starts(shared, memory))
    memory.resize(MIB, "resized")
    while not memory.shrink_step():
        pass
    assert 0 < len(memory) < 200
    shared.check(starts(shared, memory))
    memory.check()


def test_full_hash_chain_rejects_entries() -> None:
    shared, memory = store()
    colliding = [payload((image * shared._chains).to_bytes(32, "little")) for image in range(module.CHAIN_MAX + 3)]
    assert len({chain_index(entry.key.packed, shared._chains) for entry in colliding}) == 1
    for entry in colliding:
        memory.put(entry)
    in_index = starts(shared, memory)
    for entry in colliding[module.CHAIN_MAX :]:
        del in_index[entry.key.packed]
    shared.check(in_index)
    for entry in colliding:
        memory.remove(entry.key.packed)
    shared.check({})


def test_pages_faulted_in_by_client_are_reclaimed() -> None:
    shared = SharedMemory(64 * MIB)
    arena = Arena(64 * MIB, shared=shared)
    slots = [arena.allocate(MIB, 64 * MIB) for _ in range(32)]
    for slot in slots:
        slot[:] = 1
    before = shared.size
    del slots[8:24], slot
    arena.trim(16 * MIB)
    assert shared.size <= before - 16 * MIB
    with mmap.mmap(shared.readable, 0, prot=mmap.PROT_READ) as read:
        assert sum(read[shared.arena_offset + 8 * MIB : shared.arena_offset + 24 * MIB : mmap.PAGESIZE]) == 0
    assert shared.size > before - MIB
    arena.reclaim_client_pages()
    assert shared.size <= before - 16 * MIB
    assert slots[0][0] == slots[-1][-1] == 1


def test_client_descriptor_is_read_only() -> None:
    shared, _ = store()
    with pytest.raises(PermissionError):
        mmap.mmap(shared.readable, 0)
    assert os.fstat(shared.readable).st_mode & 0o777 == 0o400


@pytest.mark.parametrize("missing", ["processor", "addresses"])
def test_unsupported_system_raises_os_error(monkeypatch: pytest.MonkeyPatch, missing: str) -> None:
    if missing == "processor":
        monkeypatch.setattr(module.atomics, "is_supported", lambda: False)
    else:
        monkeypatch.setattr(module, "is_overcommit_disabled", lambda: True)
    with pytest.raises(OSError, match="Shared memory is not supported"):
        SharedMemory(MIB)

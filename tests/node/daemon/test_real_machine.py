"""A restart drops entries from the disk only because of a size that the owner chose, and logs how many."""

import re
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from edgecache.node.daemon import real_machine
from edgecache.node.daemon.user_settings import config
from edgecache.node.daemon.user_settings.resolve import resolve_settings
from edgecache.node.tiers.identity import claim

from tests.node.tiers.disk.helpers import MIB, data, key
from tests.spies import isolate


@pytest.fixture
def boot(tmp_path, monkeypatch):
    """A context manager for the disk tier of a node with some flags, on a device with this much space and memory."""
    os = isolate(monkeypatch, config, "os")

    @asynccontextmanager
    async def boot(*flags, free_mib=1000, ram_mib=1000):
        os.statvfs = lambda _: SimpleNamespace(f_bavail=free_mib, f_frsize=MIB)
        monkeypatch.setattr(config, "memory_limit_bytes", lambda: ram_mib * MIB)
        chosen = config.load(["--no-encoder", "--no-mdns", "--no-shared-memory", *flags], {})
        settings = resolve_settings(chosen, "test", ("127.0.0.1", 0), 0)
        disk = (await real_machine.build_machine(chosen, (), lock.identity, settings, None)).disk
        try:
            await disk.ready()
            yield disk
        finally:
            await disk.close()

    lock = claim(tmp_path, None)
    yield boot
    lock.release()


async def fill(disk, numbers, nbytes=500_000):
    for number in numbers:
        assert disk.put(key(number), data(number, nbytes))
    assert await disk.flush()


def list_dropped(caplog):
    return [int(count) for count in re.findall(r"Dropped (\d+) entries", caplog.text)]


@pytest.mark.slow
@pytest.mark.parametrize(("count", "free_mib"), [(50, 150), (50, 0), (2, 0)])
async def test_default_disk_keeps_its_entries_on_a_fuller_card(boot, caplog, count, free_mib):
    async with boot() as disk:
        await fill(disk, range(count))
    async with boot(free_mib=free_mib) as disk:
        assert set(disk) == set(map(key, range(count)))
        assert disk.capacity_bytes >= 16 * MIB
    assert not caplog.text


async def test_full_default_disk_does_not_grow_with_each_restart(boot):
    async with boot() as disk:
        await fill(disk, range(50))
    capacities = set()
    for first in (100, 200, 300):
        async with boot(free_mib=100) as disk:
            await fill(disk, range(first, first + 10))
            capacities.add(disk.capacity_bytes)
    assert len(capacities) == 1


async def test_quarantined_segment_displaces_no_entries(boot, tmp_path):
    async with boot() as disk:
        await fill(disk, range(50))
    (tmp_path / "features" / "segment.corrupt").write_bytes(bytes(MIB))
    async with boot(free_mib=150) as disk:
        assert len(disk) == 50


async def test_entries_that_were_unreadable_when_the_default_was_chosen_are_kept(boot):
    async with boot() as disk:
        await fill(disk, range(50))
    with patch.object(real_machine, "measure_segments", return_value=0):
        async with boot(free_mib=150) as disk:
            assert "restart the node" in disk.last_error
    async with boot(free_mib=150) as disk:
        assert len(disk) == 50


@pytest.mark.slow
@pytest.mark.parametrize(("flag", "count", "nbytes"), [("--disk=16MiB", 50, 500_000), ("--memory=1MiB", 6000, 100)])
async def test_smaller_size_logs_how_many_entries_it_dropped(boot, caplog, flag, count, nbytes):
    async with boot() as disk:
        await fill(disk, range(count), nbytes)
    for _ in range(2):
        async with boot(flag) as disk:
            assert 0 < len(disk) < count
            assert list_dropped(caplog) == [count - len(disk)]


@pytest.mark.slow
async def test_smaller_default_memory_keeps_the_entries_but_indexes_no_more(boot):
    async with boot() as disk:
        await fill(disk, range(6000), 100)
    for first in (10_000, 20_000):
        async with boot(ram_mib=4) as disk:
            assert len(disk) == 6000
            await fill(disk, range(first, first + 10), 100)
            assert len(disk) == 6000
            assert key(first) in disk
            disk.check()

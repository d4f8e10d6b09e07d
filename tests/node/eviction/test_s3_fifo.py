"""The cost of maintaining the ghosts of S3-FIFO."""

from edgecache.node.eviction.ghosts import GhostTable
from edgecache.node.eviction.s3_fifo import S3FIFO
from edgecache.node.eviction.shadow import ShadowCache

from tests.spies import watch


def test_s3_fifo_sizes_its_ghost_table_only_when_the_store_has_grown(monkeypatch):
    reservations, store = watch(monkeypatch, GhostTable, "reserve"), ShadowCache(S3FIFO(10), 10)
    for key in range(100):
        store.access(key, 1)
    assert reservations.call_count == 1

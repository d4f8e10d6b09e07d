"""Socket puts on a node without peers, which stamps a whole batch as one write."""

import numpy as np
import pytest
from edgecache import Refused, SyncClient

from tests.system.nodes import Nodes, until

DIGESTS = [bytes([number]) * 32 for number in range(40)]


def test_batches_keep_their_order_with_other_writes(tmp_path) -> None:
    def write(value: float, digests=DIGESTS, **options) -> set:
        return set(cache.put_many([(digest, np.full(64, value)) for digest in digests], **options))

    def read() -> list:
        return [found and found.array[0, 0] for found in map(cache.get, DIGESTS)]

    nodes = Nodes(tmp_path, is_forked=True)
    try:
        with SyncClient(
            nodes.start("--no-encoder", "--no-mdns", "--strict-width").url, encoder="a", version=1
        ) as cache:
            write(0, fill=True)
            until(lambda: cache._runner.core.http.current_node.socket, "the socket is open")
            assert (write(1, fill=True), read(), cache.stats()["tombstones"]) == ({1}, [1] * 40, 0)
            assert (write(2), read(), cache.stats()["tombstones"]) == ({1}, [2] * 40, 40)
            cache.forget(DIGESTS[0])
            write(3, DIGESTS[1:2])
            assert read() == [None, 3] + [2] * 38
            assert (write(4, fill=True), read()) == ({1}, [4] * 40)
            stored, refused = cache.put_many({DIGESTS[0]: np.ones(64), DIGESTS[1]: np.ones(65)})
            assert (stored, type(refused), read()[:2]) == (1, Refused, [1, 4])
            cache.clear("a")
            assert (write(5), read()) == ({1}, [5] * 40)
            cache.invalidate("a", 2, now=True)
            with pytest.raises(Refused):
                cache.put(DIGESTS[0], np.ones(64))
    finally:
        nodes.kill_all()

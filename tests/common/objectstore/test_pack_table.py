"""A table finds exactly what a search of every pack would."""

import random

from edgecache.common.objectstore.pack import FOOTER_BYTES, Footer, PackIndex, PackWriter
from edgecache.common.objectstore.pack_table import PackTable


def index_of(digests):
    writer = PackWriter(bytes(32))
    for digest in digests:
        writer.add(digest, bytes(1 + digest[3]))
    _, data = writer.finish()
    footer = Footer.parse(data[-FOOTER_BYTES:], len(data), bytes(32))
    return PackIndex(footer, data[footer.index_offset : -FOOTER_BYTES])


def test_table_agrees_with_its_packs_as_they_come_and_go():
    rng = random.Random(0)
    # numpy's strings treat zeros and spaces specially, and a signed comparison would misplace the high bytes.
    digests = [bytes([fill] * 15 + [last] + [0] * 16) for fill in (0, 32, 255) for last in (0, 1, 32, 128, 255)]
    digests += [rng.randbytes(32) for _ in range(30)]
    table, indexes = PackTable(), {}
    for step in range(30):
        added = {f"{step}{half}": index_of(rng.sample(digests, rng.randrange(20))) for half in "ab"}
        indexes |= added
        del indexes[dropped := rng.choice(list(indexes))]
        table = table.with_packs(added).without_packs({dropped})
        for digest in digests:
            found = {name: index.find(digest) for name, index in indexes.items() if index.find(digest)}
            assert {pack: (start, end - start) for pack, start, end in table.find(digest)} == found


def test_truncated_table_keeps_whole_packs():
    table = PackTable().with_packs({name: index_of([bytes(32), name.encode() * 32]) for name in "abc"})
    assert [len(table.truncated(limit)) for limit in range(8)] == [0, 0, 2, 2, 4, 4, 6, 6]

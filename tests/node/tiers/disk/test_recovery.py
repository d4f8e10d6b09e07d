"""The native, threaded scan of real segment files agrees with the plain one."""

from functools import partial

import pytest
from edgecache.node.tiers.disk import recovery
from edgecache.node.tiers.disk.files import RealDirectory
from edgecache.node.tiers.disk.index import IndexLimits
from edgecache.node.tiers.disk.segments import DiskWrite, SegmentFiles
from edgecache.node.tiers.disk.slots import SEGMENT_HEADER_BYTES, Segment, SlotLocation
from edgecache.protocol import native

SLOTS = 1600


@pytest.mark.parametrize("is_fast", [False, True])
def test_scan_finds_every_record_with_an_intact_header(tmp_path, monkeypatch, is_fast):
    monkeypatch.setattr(native, "is_built", native.is_built and is_fast)
    monkeypatch.setattr(recovery, "PARALLEL_SLOTS_MIN", 0 if is_fast else 10**9)
    files, keys = SegmentFiles(RealDirectory(tmp_path)), [n.to_bytes(64, "little") for n in range(3 * SLOTS - 5)]
    for number in range(3):
        files.create(Segment(number, 256, SEGMENT_HEADER_BYTES + 256 * SLOTS))
    files.write(
        [DiskWrite(SlotLocation(*divmod(n, SLOTS)), n + 1, key, memoryview(key)) for n, key in enumerate(keys)], ()
    )
    files.close()
    content = bytearray((path := tmp_path / "segment-00000000").read_bytes())
    for byte in range(96):  # Damage a different byte of each header.
        content[SEGMENT_HEADER_BYTES + 256 * byte + byte] ^= 1
    path.write_bytes(content)
    files, index = recovery.recover(partial(RealDirectory, tmp_path), IndexLimits(1 << 24, 10_000, 10))
    files.close()
    assert [key for key in keys if index.entries.find(key)] == keys[96:]
    assert len(index.to_zero) == 96

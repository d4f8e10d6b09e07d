"""Reads on the event loop never queue many requests for the disk."""

import numpy as np
import pytest
from edgecache.node.tiers.disk.files import RealDirectory
from edgecache.node.tiers.disk.segments import DiskWrite, SegmentFiles
from edgecache.node.tiers.disk.slots import Segment, SlotLocation

from .helpers import key


def test_nonblocking_reads_skip_absent_records_but_stop_at_the_first_that_is_not_cached(tmp_path):
    files = SegmentFiles(RealDirectory(tmp_path))
    files.create(Segment(0, 256, 8192))
    files.write([DiskWrite(SlotLocation(0, 0), 1, key(0), memoryview(b"data"))], ())
    cached, absent, deleted, beyond_the_end = (0, 0, 4), (0, 0, 0), (1, 0, 4), (0, 99, 4)
    found = files.read_many_nowait(np.array([cached, absent, deleted, cached, beyond_the_end, cached], np.int64))
    files.close()
    if found[0] is None:
        pytest.skip("this needs the C extension and a file system with RWF_NOWAIT")
    assert found == [b"data", None, None, b"data", None, None]

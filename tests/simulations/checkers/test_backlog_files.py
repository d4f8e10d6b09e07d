"""A simulated disk keeps the waiting uploads that were saved, and no others."""

import errno
import random

from edgecache.node.tiers.cloud.backlog import UploadBacklog
from edgecache.simulations.checkers.backlog_files import MemoryBacklogFiles
from edgecache.simulations.machines.memory_directory import MemoryDirectory

from tests.node.tiers.cloud.helpers import drain, fill


async def test_power_cut_keeps_what_the_last_successful_save_wrote():
    directory, backlog, kept = MemoryDirectory(), UploadBacklog(), []
    files = MemoryBacklogFiles(directory)
    for number, error in enumerate([None, errno.EIO, None]):
        directory.error = error
        backlog.add(fill(number), 0)
        await files.save(backlog)
        restored = UploadBacklog()
        restored.restore(MemoryBacklogFiles(directory.after_power_cut(random.Random(number))).load())
        kept.append(drain(restored))
    assert kept == [[0], [0], [0, 1, 2]]

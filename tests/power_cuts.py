"""Records what a process has synced under a real directory, and rebuilds what a power cut is sure to leave of it.

This is the least that POSIX promises: a file has its content as of its last sync, and a directory has its names as of
its own last sync. The records are files, so that they outlive a process that is killed.
"""

import json
import os
import stat
import threading
import time
from pathlib import Path


class SyncRecorder:
    """Observes the syncs under `root`, and keeps its records in the directory `records`."""

    def __init__(self, root, records):
        self._root, self._records = Path(root), Path(records)
        self._records.mkdir(exist_ok=True)
        self._lock = threading.Lock()
        self._held = {}  # By inode number. An open file keeps its number from being reused.

    def install(self, patch=setattr, delay_s=0.0):
        """Replace the system's sync calls using `patch`. `delay_s` exposes a caller that does not wait for them."""

        def sync(descriptor):
            time.sleep(delay_s)
            with self._lock:
                self._record(descriptor)

        for name in ("fsync", "fdatasync"):
            if hasattr(os, name):
                patch(os, name, sync)

    def close(self):
        while self._held:
            os.close(self._held.popitem()[1])

    def restore(self, target):
        """Create the directory `target` with only what was synced, and return it."""
        self._restore_directory(self._root.stat().st_ino, target)
        return target

    def _record(self, descriptor):
        status = os.fstat(descriptor)
        self._hold_files()
        if stat.S_ISDIR(status.st_mode):
            with os.scandir(descriptor) as entries:
                content = json.dumps([(entry.name, entry.inode(), entry.is_dir()) for entry in entries]).encode()
        elif status.st_ino in self._held:
            content = os.pread(self._held[status.st_ino], status.st_size, 0)
        else:
            return
        (self._records / "next").write_bytes(content)
        (self._records / "next").replace(self._records / str(status.st_ino))

    def _hold_files(self):
        for directory, _, names in os.walk(self._root):
            for name in names:
                try:
                    descriptor = os.open(os.path.join(directory, name), os.O_RDONLY)
                except FileNotFoundError:  # Another thread has renamed it.
                    continue
                if self._held.setdefault(os.fstat(descriptor).st_ino, descriptor) != descriptor:
                    os.close(descriptor)

    def _read(self, inode):
        path = self._records / str(inode)
        return path.read_bytes() if path.exists() else b""

    def _restore_directory(self, inode, target):
        target.mkdir(mode=0o700)
        for name, child, is_directory in json.loads(self._read(inode) or "[]"):
            if is_directory:
                self._restore_directory(child, target / name)
            else:
                (target / name).write_bytes(self._read(child))

"""Runs in a node's process, and reports the calls that its event loop makes on the data directory."""

import asyncio
import builtins
import fcntl
import io
import os
import sys
import traceback

REPORT = "blocking call on the event loop"
_CALLS = {
    os: "access chmod close fdatasync fstat fstatvfs fsync ftruncate link listdir lstat mkdir open posix_fadvise "
    "posix_fallocate pread preadv pwrite pwritev read readv remove rename replace rmdir scandir stat statvfs truncate "
    "unlink utime write writev",
    builtins: "open",
    io: "open",
    fcntl: "flock",
}


def install(directory, switch):
    """Report to standard error while the file `switch` exists. Only reads with `RWF_NOWAIT` are allowed."""
    exists = os.access

    def check(name, target):
        if asyncio._get_running_loop() is not None and _path_of(target).startswith(directory) and exists(switch, 0):
            print(f"{REPORT}: {name}\n{''.join(traceback.format_stack(limit=8))}", file=sys.stderr, flush=True)

    def guard(name, call):
        def guarded(*arguments, **options):
            if arguments and not (name == "preadv" and arguments[3:] == (os.RWF_NOWAIT,)):
                check(name, options.get("dir_fd") or options.get("src_dir_fd") or arguments[0])
            return call(*arguments, **options)

        return guarded

    for module, names in _CALLS.items():
        for name in names.split():
            setattr(module, name, guard(name, getattr(module, name)))


def _path_of(target):
    try:
        return os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else os.fsdecode(target)
    except (OSError, TypeError):
        return ""

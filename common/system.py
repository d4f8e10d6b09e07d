"""System calls that some platforms or Python builds lack, each with a fallback.

Nodes need POSIX, so they use calls that Linux and macOS share, such as `os.pread`, directly. Clients also run on
Windows. Availability is checked on each call because it depends on the build: conda-forge's Python targets an old glibc
and omits calls that the running kernel supports.
"""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Literal

O_NONBLOCK: int = getattr(os, "O_NONBLOCK", 0)
O_NOFOLLOW: int = getattr(os, "O_NOFOLLOW", 0)

_MFD_CLOEXEC, _MFD_ALLOW_SEALING = 1, 2  # memfd_create(2)
_F_ADD_SEALS, _SEAL_SHRINK_GROW_AND_SEAL = 1033, 7  # fcntl(2)


def cpu_count() -> int:
    """Return the number of CPUs on which this process may run."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


def create_memory_file(name: str, *, sealable: bool = False) -> int:
    """Return the descriptor of a new memfd. Raises `OSError` if the system has none."""
    flags = _MFD_CLOEXEC | (_MFD_ALLOW_SEALING if sealable else 0)
    if sys.platform == "linux":
        if hasattr(os, "memfd_create"):
            return os.memfd_create(name, flags)
        import ctypes

        if create := getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None):
            descriptor: int = create(name.encode(), flags)
            if descriptor < 0:
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
            return descriptor
    raise OSError(errno.ENOSYS, "this system has no memfd_create")


def seal_size(descriptor: int) -> None:
    """Prevent every process from resizing a sealable memfd."""
    if sys.platform != "win32":
        import fcntl

        fcntl.fcntl(descriptor, _F_ADD_SEALS, _SEAL_SHRINK_GROW_AND_SEAL)


@contextmanager
def temporary_path(content: bytes) -> Iterator[str]:
    """Yield the path of a private file that holds `content`, for libraries that accept only paths.

    The file is a memfd if possible, which needs no writable directory. Elsewhere it may reach the disk, so secrets must
    be encrypted.
    """
    try:
        os.stat("/proc/self/fd")
        descriptor = create_memory_file("edgecache-temporary")
    except OSError:
        import tempfile

        with tempfile.TemporaryDirectory(prefix="edgecache-") as directory:
            with open(path := os.path.join(directory, "content"), "wb") as file:
                file.write(content)
            yield path
    else:
        with open(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            yield f"/proc/self/fd/{descriptor}"


def sync_data(descriptor: int) -> None:
    """Flush the contents of a file to its device."""
    getattr(os, "fdatasync", os.fsync)(descriptor)


def sync_directory(path: os.PathLike[str]) -> None:
    """Make renames in a directory durable. Windows cannot open directories, so this does nothing there."""
    if hasattr(os, "O_DIRECTORY"):
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def preallocate(descriptor: int, nbytes: int) -> None:
    """Grow a new file to `nbytes`. Without `posix_fallocate`, the file is sparse and a full disk fails later writes."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, nbytes)
    else:
        os.ftruncate(descriptor, nbytes)


def lock_file(descriptor: int, *, wait: bool = True) -> None:
    """Lock a file exclusively until it is closed.

    Raises:
        BlockingIOError: If the file is already locked and `wait` is False.
        OSError: If the system or the file system has no `flock`.
    """
    if sys.platform == "win32":
        raise OSError(errno.ENOSYS, "this system has no flock")
    import fcntl

    fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))


def resource_limit(name: Literal["AS", "DATA", "NOFILE"]) -> int:
    """Return the soft limit `RLIMIT_name`, or `sys.maxsize` if there is none."""
    if sys.platform == "win32":
        return sys.maxsize
    import resource

    limit, _ = resource.getrlimit(getattr(resource, f"RLIMIT_{name}"))
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit

"""Imitates other platforms on Linux by removing what their Pythons lack. The kernel still behaves like Linux."""

import os
from pathlib import Path

# Each entry maps a module to the prefixes of its missing names, or to None if the whole module is missing.
_CONDA = {"os": "memfd_create MFD_", "fcntl": "F_ADD_SEALS F_SEAL_"}
_MACOS = {
    "os": "memfd_create MFD_ sched_getaffinity sched_setaffinity fdatasync posix_f POSIX_FADV_ RWF_ eventfd pidfd_ "
    "pipe2 O_TMPFILE O_NOATIME",
    "mmap": "MADV_REMOVE MADV_NOHUGEPAGE MADV_HUGEPAGE MAP_POPULATE",
    "socket": "SO_PEERCRED SO_BINDTODEVICE TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK",
    "time": "CLOCK_BOOTTIME",
}
_WINDOWS = {
    "os": _MACOS["os"] + " O_CLOEXEC O_NONBLOCK O_NOFOLLOW O_DIRECTORY pread pwrite readv writev fchmod fork "
    "register_at_fork getuid geteuid getpgrp killpg set_blocking statvfs sysconf uname",
    "mmap": "MAP_ MADV_ PROT_",
    "signal": "SIGHUP SIGKILL SIGPIPE SIGUSR SIGWINCH pthread_",
    "socket": _MACOS["socket"] + " SO_REUSEPORT MSG_DONTWAIT recv_fds send_fds",
    "time": "CLOCK_ clock_gettime",
    **dict.fromkeys(["fcntl", "grp", "resource", "termios", "tty", "uvloop"]),
}
PLATFORMS = {"conda": ("linux", _CONDA), "macos": ("darwin", _MACOS), "windows": ("win32", _WINDOWS)}

_SITECUSTOMIZE = """
import asyncio, concurrent.futures.thread, ctypes, platform, shutil, sys, types
import ifaddr, numpy, os

platform.uname()
os.process_cpu_count = os.cpu_count
name, missing = {!r}
for module, prefixes in missing.items():
    if prefixes is None:
        sys.modules[module] = None
    else:
        for attribute in dir(__import__(module)):
            if attribute.startswith(tuple(prefixes.split())):
                delattr(sys.modules[module], attribute)
if name == "win32" and hasattr(shutil, "_rmtree_impl"):  # The variant for Unix needs O_NONBLOCK.
    shutil._rmtree_impl = shutil._rmtree_unsafe
shutil._use_fd_functions &= name != "win32"

class Sys(types.ModuleType):
    @property
    def platform(self):  # Libraries must keep using their Linux code.
        return name if sys._getframe(1).f_globals.get("__name__", "").startswith("edgecache") else "linux"

del sys.platform  # Once a line is warm, Python 3.14 would read this attribute instead of the property.
sys.__class__ = Sys
"""


def imitate(platform: str, directory: Path) -> dict[str, str]:
    """Return the environment variables under which Python and its subprocesses look like `platform`."""
    (directory := directory / platform).mkdir()
    (directory / "sitecustomize.py").write_text(_SITECUSTOMIZE.format(PLATFORMS[platform]))
    environment = {"PYTHONPATH": os.pathsep.join(filter(None, [str(directory), os.environ.get("PYTHONPATH")]))}
    return environment | ({"EDGECACHE_NATIVE": "0"} if platform == "windows" else {})

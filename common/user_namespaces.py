"""Tells which user and group IDs identify somebody inside a user namespace. See user_namespaces(7).

In a rootless container, or under systemd's PrivateUsers=yes, the kernel reports every account that the namespace does
not map as the overflow ID, which is usually that of `nobody`. Admitting that ID would admit them all.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

_DEFAULT_OVERFLOW_ID: Final = 65534
_ID_COUNT: Final = 2**32 - 1


class IdMap:
    """How this process's user namespace maps either user IDs or group IDs."""

    def __init__(self, map_file: Path, overflow_file: Path) -> None:
        self._map_file = map_file
        self._overflow_file = overflow_file

    def is_anonymous(self, number: int) -> bool:
        """Return whether an ID that the kernel has reported may stand for any account outside the namespace."""
        return number == self._read_overflow_id() and self.is_partial()

    def is_partial(self) -> bool:
        """Return whether the namespace hides some IDs, or may do so."""
        return sum(count for _, _, count in self._read_ranges()) < _ID_COUNT

    def hides(self, number: int) -> bool:
        """Return whether the account that has this ID outside the namespace has another one inside, or none."""
        if self.is_anonymous(number):
            return True
        ranges = self._read_ranges()
        return bool(ranges) and not any(
            inside == outside and inside <= number < inside + count for inside, outside, count in ranges
        )

    def _read_overflow_id(self) -> int:
        try:
            return int(self._overflow_file.read_bytes())
        except (OSError, ValueError):  # A sandbox hides /proc/sys.
            return _DEFAULT_OVERFLOW_ID

    def _read_ranges(self) -> list[tuple[int, int, int]]:
        """Return the first ID inside, the first ID outside and the length of each range that is known to be mapped."""
        try:
            lines = self._map_file.read_bytes().splitlines()
        except OSError as error:
            lacks_namespaces = isinstance(error, FileNotFoundError) and self._map_file.parent.is_dir()
            return [(0, 0, _ID_COUNT)] if lacks_namespaces else []
        return [(int(inside), int(outside), int(count)) for inside, outside, count in map(bytes.split, lines)]


USERS: Final = IdMap(Path("/proc/self/uid_map"), Path("/proc/sys/fs/overflowuid"))
GROUPS: Final = IdMap(Path("/proc/self/gid_map"), Path("/proc/sys/fs/overflowgid"))

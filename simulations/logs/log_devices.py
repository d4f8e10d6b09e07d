"""Tells the devices of a request log apart.

Neither a name nor a node ID is enough. Stock Raspberry Pis and cloned cards share a host name, and one device gets a
new ID whenever it loses its data directory, as a container without a volume does at every start.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

IDS_PER_NAME_MAX = 4096
SHOWN_ID_CHARS = 8


@dataclass(slots=True)
class _Writer:
    """The rows that have the same site, device name and node ID."""

    number: int
    node_id: str
    first_time: float
    last_time: float
    parts: set[int] = field(default_factory=set)
    """Which of the concatenated logs contain its rows."""

    def continues(self, earlier: _Writer) -> bool:
        return earlier.last_time < self.first_time and not self.parts.isdisjoint(earlier.parts)


class Devices(NamedTuple):
    """The names of a log's devices, the device of each writer, and what had to be assumed."""

    names: list[str]
    by_writer: list[int]
    warnings: list[str]


class LogDevices:
    """Collects a log's *writers*, which are its combinations of site, name and node ID, and groups them by device."""

    def __init__(self) -> None:
        self._writers: dict[tuple[int, str], dict[str, _Writer]] = {}
        self._count = 0

    def record(self, site: int, name: str, node_id: str, time: float, part: int) -> int:
        """Record a row, and return the number of its writer. `part` says which of the concatenated logs has the row.

        Raises `ValueError` if the name is empty or has too many IDs.
        """
        if not name:
            raise ValueError("missing device")
        writers = self._writers.setdefault((site, name), {})
        if node_id not in writers:
            if len(writers) == IDS_PER_NAME_MAX:
                raise ValueError(
                    f"device {name[:40]!r} has more than {IDS_PER_NAME_MAX:,} node IDs. Remove the node_id column."
                )
            writers[node_id] = _Writer(self._count, node_id, time, time)
            self._count += 1
        writer = writers[node_id]
        writer.first_time = min(writer.first_time, time)
        writer.last_time = max(writer.last_time, time)
        writer.parts.add(part)
        return writer.number

    def resolve(self) -> Devices:
        """Number the devices in the order in which their names appear. A shared name gets the start of each ID."""
        devices = Devices([], [0] * self._count, [])
        for (_, name), writers in self._writers.items():
            groups = _group_by_device(writers)
            for group in groups:
                for writer in group:
                    devices.by_writer[writer.number] = len(devices.names)
                devices.names.append(name if len(groups) == 1 else f"{name} {group[0].node_id[:SHOWN_ID_CHARS]}")
            if len(groups) > 1 and "" in writers and not devices.warnings:
                devices.warnings.append(
                    f"{len(groups):,} devices are called {name[:40]!r}, and the first got the rows without a node ID"
                )
        return devices


def _group_by_device(writers: dict[str, _Writer]) -> list[list[_Writer]]:
    """Group the writers of one name. IDs that follow each other in the same log belong to one device."""
    identified = [writer for writer in writers.values() if writer.node_id]
    if not identified:
        return [[writers[""]]]
    groups: list[list[_Writer]] = []
    for writer in sorted(identified, key=lambda writer: writer.first_time):
        for group in groups:
            if writer.continues(group[-1]):
                group.append(writer)
                break
        else:
            groups.append([writer])
    if "" in writers:
        groups[0].append(writers[""])
    return groups

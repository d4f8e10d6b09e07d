"""A directory that exchanges key lists without a network."""

from __future__ import annotations

from edgecache.node.directory.directory import Directory
from edgecache.node.directory.journal import Journal
from edgecache.protocol import key_hashes

NAMES = ("a", "b", "c")


def snapshot_of(journal, peer_version=0, **options):
    keys, blob = journal.build_response(peer_version, **options)
    assert keys.since == 0
    return set(key_hashes.unpack(keys.added, blob))


def key(number: int) -> bytes:
    return b"%064d" % number


class Node:
    """A directory together with the keys that its node actually stores."""

    def __init__(self, name: str, boot: int = 0) -> None:
        self.name = name
        self.stored: set[bytes] = set()
        self.file_labels: set[bytes] = set()
        journal = Journal(f"{name} {boot}", self.stored.__contains__, self.file_labels.__contains__)
        self.directory = Directory(name, journal)

    def put(self, *numbers: int) -> None:
        for number in numbers:
            self.stored.add(key(number))
            self.directory.journal.mark_dirty(key(number))

    def remove(self, *numbers: int) -> None:
        for number in numbers:
            self.stored.discard(key(number))
            self.directory.journal.mark_dirty(key(number))

    def probe_peer(self, remote: Node, *, is_ack_lost: bool = False, members: int = len(NAMES)) -> None:
        """Simulate a probe of `remote`, its ack and any resulting fetch."""
        remote.directory.apply_update(self.name, self.directory.build_update(remote.name, members), members)
        update = remote.directory.build_update(self.name, members)
        if not is_ack_lost and self.directory.apply_update(remote.name, update, members):
            self.directory.apply_response(
                remote.name, *remote.directory.journal.build_response(self.directory.version_of(remote.name))
            )

    def holders_of(self, number: int) -> list[str]:
        return self.directory.holders(key(number))

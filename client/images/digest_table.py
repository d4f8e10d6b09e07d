"""A persistent table from the state of a file to its digest, which all of a user's processes share.

It is a set-associative cache in one sparse file. Each record has a checksum over its contents and the state that it
belongs to, so a torn, damaged or outdated record is a miss. That makes locks unnecessary, and no descriptor stays open
across a fork. Every failure to read or write the table is ignored.
"""

from __future__ import annotations

import os
import random
import stat
import struct
import sys
from contextlib import suppress
from datetime import datetime
from hashlib import blake2b
from io import FileIO
from typing import Final, NamedTuple

from ...common import system

# 1,048,576 records in 80 MiB. A record for a full bucket replaces a random one.
BUCKETS: Final = 65_536
BUCKET_RECORDS: Final = 16

_TAG_BYTES, _CHECKSUM_BYTES = 7, 16
_BODY: Final = struct.Struct("32s25s")  # The digest, and the capture time in ISO 8601.
_RECORD_BYTES: Final = _TAG_BYTES + _BODY.size + _CHECKSUM_BYTES
_NO_CAPTURE_TIME: Final = b"none"
# Change this when `find_capture_time` learns to find more, so that the files in which it found nothing are read again.
_TIME_SEARCH_VERSION: Final = b"2"

_random: Final = random.SystemRandom()  # Unlike the default generator, it does not disturb a seeded program.


class FileState(NamedTuple):
    """A file's identity, size and timestamps. The table stores only hashes of these fields."""

    identity: bytes
    """Stays the same when the file is edited, so that the new record replaces the old one."""
    size_bytes: int
    modified_ns: int
    changed_ns: int
    head_checksum: bytes = b""
    """Covers the start of the file, if its change time is not reliable."""


class FileRecord(NamedTuple):
    """What reading a file revealed."""

    digest: bytes
    is_inspected: bool = False
    """Whether a command has accepted the contents as an image and looked for their capture time."""
    captured: datetime | None = None


def get(state: FileState) -> FileRecord | None:
    """Return the record that was stored for exactly this `state`, if it is intact."""
    offset, tag = _locate(state)
    with suppress(OSError), _open("r") as table:
        for record in _read_bucket(table, offset):
            body = record[_TAG_BYTES:-_CHECKSUM_BYTES]
            if record.startswith(tag) and record.endswith(_checksum(state, body)):
                return _unpack(body)
    return None


def put(state: FileState, record: FileRecord) -> None:
    """Store `record`, in place of any earlier one for the same file."""
    offset, tag = _locate(state)
    body = _pack(record)
    with suppress(OSError), _open("r+") as table:
        slot = _choose_slot(_read_bucket(table, offset), tag)
        table.seek(offset + slot * _RECORD_BYTES)
        table.write(tag + body + _checksum(state, body))


def find_path() -> str | None:
    """Return the path of the table, or None if the user has no home directory."""
    directory = system.find_cache_directory()
    return None if directory is None else os.path.join(directory, "file-digests")


def _open(mode: str) -> FileIO:
    """Open the table, and create it if `mode` allows writing. Raises `OSError` unless it is this user's own file."""
    if (path := find_path()) is None:
        raise FileNotFoundError("no home directory")
    flags = system.O_NOFOLLOW | system.O_NONBLOCK
    if mode != "r":
        os.makedirs(os.path.dirname(path), exist_ok=True)
        flags |= os.O_CREAT
    table = FileIO(path, mode, opener=lambda name, access: os.open(name, access | flags, 0o600))
    status = os.fstat(table.fileno())
    # Whoever can write the table can make one file pass for another.
    is_private = sys.platform == "win32" or (status.st_uid == os.geteuid() and not status.st_mode & 0o022)
    if not is_private or not stat.S_ISREG(status.st_mode):
        table.close()
        raise PermissionError(f"{path} is not a private file")
    return table


def _locate(state: FileState) -> tuple[int, bytes]:
    """Return the offset of the file's bucket, and the tag that marks its record there."""
    hashed = blake2b(state.identity, digest_size=_TAG_BYTES + 4).digest()
    bucket = int.from_bytes(hashed[_TAG_BYTES:], "little") % BUCKETS
    return bucket * BUCKET_RECORDS * _RECORD_BYTES, hashed[:_TAG_BYTES]


def _read_bucket(table: FileIO, offset: int) -> list[bytes]:
    nbytes = BUCKET_RECORDS * _RECORD_BYTES
    table.seek(offset)
    bucket = table.read(nbytes).ljust(nbytes, b"\0")
    return [bucket[start : start + _RECORD_BYTES] for start in range(0, nbytes, _RECORD_BYTES)]


def _choose_slot(records: list[bytes], tag: bytes) -> int:
    tags = [record[:_TAG_BYTES] for record in records]
    for wanted in (tag, bytes(_TAG_BYTES)):
        if wanted in tags:
            return tags.index(wanted)
    return _random.randrange(len(records))


def _checksum(state: FileState, body: bytes) -> bytes:
    if _BODY.unpack(body)[1].startswith(_NO_CAPTURE_TIME):
        body = _TIME_SEARCH_VERSION + body
    metadata = b"%d %d %d " % (state.size_bytes, state.modified_ns, state.changed_ns)
    return blake2b(body + metadata + state.identity + state.head_checksum, digest_size=_CHECKSUM_BYTES).digest()


def _pack(record: FileRecord) -> bytes:
    if record.captured is not None:
        return _BODY.pack(record.digest, record.captured.isoformat(timespec="seconds").encode())
    return _BODY.pack(record.digest, _NO_CAPTURE_TIME if record.is_inspected else b"")


def _unpack(body: bytes) -> FileRecord:
    digest, padded = _BODY.unpack(body)
    time = padded.rstrip(b"\0")
    if time in (b"", _NO_CAPTURE_TIME):
        return FileRecord(digest, is_inspected=bool(time))
    return FileRecord(digest, is_inspected=True, captured=datetime.fromisoformat(time.decode()))

"""The ID by which this device recognizes the labels of its own files.

Host names change, and cloned cards share one. The command may run without a local node, so it keeps an ID of its own.
Like a node's, that is stored with a hardware fingerprint. Machines may share a home, so the file has one ID for each.
"""

from __future__ import annotations

import logging
import os
import secrets
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Annotated

import msgspec

from ...common import system
from ...common.files import load_small_file, replace_small_file
from ...common.hardware import (
    CreationPlace,
    HardwareFingerprint,
    detect_creation_place,
    explain_new_id,
    read_hardware_fingerprint,
)
from ...common.private_node import default_data_root
from ...common.users import explain_foreign_owner

DEVICES_MAX = 256  # The oldest is dropped.
_FILE, _LOCK_FILE = "devices.json", "devices.lock"
_FILE_BYTES_MAX = 1 << 20

_log = logging.getLogger(__name__)


class _Device(msgspec.Struct):
    """`inode` is that of the directory, which changes in a file-level copy."""

    id: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{16}$")]
    marks: HardwareFingerprint
    inode: int


def find_device_id() -> str:
    """Return this device's ID, or an empty string if it has none."""
    root = default_data_root(os.environ)
    return "" if root is None else _read_id(root)


def claim_device_id() -> str:
    """Return this device's ID, creating it if necessary. It is empty if it cannot be saved for the next run."""
    _read_id.cache_clear()
    if (root := default_data_root(os.environ)) is None:
        return ""
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        with open(os.open(root / _LOCK_FILE, os.O_RDWR | os.O_CREAT | system.O_NOFOLLOW, 0o600)) as lock:
            with suppress(OSError):  # Windows and some network file systems have no flock.
                system.lock_file(lock.fileno())
            _register(root)
    except OSError as error:
        if not _read_id(root):
            cause = explain_foreign_owner(root) or error
            _log.warning("Labels get no device ID (%s). Set XDG_DATA_HOME to a writable directory.", cause)
    return _read_id(root)


@lru_cache(1)  # A listing asks for every label.
def _read_id(root: Path) -> str:
    with suppress(OSError):
        inode = root.stat().st_ino
        if (own := _select_own(_load(root), read_hardware_fingerprint(), inode)) is not None:
            return own.id
    return ""


def _register(root: Path) -> None:
    """Add this device to the file, or update its fingerprint."""
    devices, marks, inode = _load(root), read_hardware_fingerprint(), root.stat().st_ino
    before = msgspec.json.encode(devices)
    if (own := _select_own(devices, marks, inode)) is None:
        if devices and (hint := explain_new_id(marks)):
            _log.warning("This device has a new ID, so --prune ignores the labels that it made before.%s", hint)
        devices.append(_Device(secrets.token_hex(8), marks, inode))
    else:
        own.marks, own.inode = marks.fill_from(own.marks), inode
    if (content := msgspec.json.encode(devices[-DEVICES_MAX:])) != before:
        replace_small_file(root / _FILE, content)


def _load(root: Path) -> list[_Device]:
    return load_small_file(root / _FILE, _FILE_BYTES_MAX, msgspec.json.Decoder(list[_Device]).decode) or []


def _select_own(devices: list[_Device], marks: HardwareFingerprint, inode: int) -> _Device | None:
    # The newest comes first, because the earlier IDs on a clone are those of its ancestors. Machines that share a home
    # may have one serial number, and then only their addresses tell them apart.
    newest_first = devices[::-1]
    for device in sorted(newest_first, key=lambda device: not device.marks.shares_card(marks)):
        place = detect_creation_place(device.marks, marks)
        is_recreated_container = place is CreationPlace.UNSURE and device.inode == inode
        if place is CreationPlace.HERE or is_recreated_container:
            return device
    return None

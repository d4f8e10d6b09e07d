"""Recognizes a machine by its hardware, so that an ID on a cloned disk is not used twice."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path

import msgspec

from .discovery.interfaces import is_virtual

IDENTIFIERS_MAX = 64

_PLACEHOLDER_SERIALS = frozenset(
    {
        "none",
        "default string",
        "not specified",
        "not applicable",
        "to be filled by o.e.m.",
        "system serial number",
        "base board serial number",
        "123456789",
        "03000200-0400-0500-0006-000700080009",  # shared by some ten thousand mini PCs
    }
)


class HardwareFingerprint(msgspec.Struct, frozen=True):
    """Hashes of this machine's hardware identifiers. The identifiers themselves are private.

    `serials` and `cards` (permanent MAC addresses of physical interfaces, excluding randomized ones) are tied to the
    hardware. A container or network namespace has only `virtual` addresses, which may change when it is recreated.
    """

    serials: tuple[str, ...] = ()
    cards: tuple[str, ...] = ()
    virtual: tuple[str, ...] = ()

    def fill_from(self, stored: HardwareFingerprint) -> HardwareFingerprint:
        """Add the `stored` kinds of identifier that are missing now. They may be unreadable or unplugged."""
        return HardwareFingerprint(
            self.serials or stored.serials, self.cards or stored.cards, self.virtual or stored.virtual
        )


class DirectoryOrigin(enum.Enum):
    """Where a data directory was created, judging by its hardware fingerprint."""

    HERE = "here"
    ELSEWHERE = "elsewhere"
    UNSURE = "unsure"


def detect_origin(stored: HardwareFingerprint, local: HardwareFingerprint) -> DirectoryOrigin:
    """Decide whether the `stored` fingerprint belongs to the machine whose fingerprint is `local`.

    Every kind of hardware identifier known to both must have a value in common. Adding or removing a USB adapter
    therefore changes nothing, and a board serial shared by a whole product line is not enough. Without hardware
    identifiers, differing virtual addresses give UNSURE. With nothing to compare, the result is HERE.
    """
    known = [(a, b) for a, b in ((stored.serials, local.serials), (stored.cards, local.cards)) if a and b]
    if known:
        return DirectoryOrigin.HERE if all(set(a) & set(b) for a, b in known) else DirectoryOrigin.ELSEWHERE
    if stored.virtual and local.virtual and not set(stored.virtual) & set(local.virtual):
        return DirectoryOrigin.UNSURE
    return DirectoryOrigin.HERE


def read_hardware_fingerprint(
    system: Path = Path("/sys"), device_tree: Path = Path("/proc/device-tree")
) -> HardwareFingerprint:
    """Read the hardware identifiers that this user can access. The result is empty without /sys."""
    # Only root can read the product UUID, so the available identifiers depend on the user.
    sources = [system / "class/dmi/id" / name for name in ("product_uuid", "product_serial", "board_serial")]
    sources.append(device_tree / "serial-number")
    serials = [text for source in sources if _is_serial(text := _read_text(source))]
    cards, virtual = [], []
    for interface in _list_directory(system / "class/net"):
        address = _read_text(interface / "address").lower()
        if _read_text(interface / "type") != "1" or address in ("", "00:00:00:00:00:00"):  # 1 is ARPHRD_ETHER
            continue
        if not (interface / "device").exists():
            if not is_virtual(interface.name):
                virtual.append(address)
        elif _read_text(interface / "addr_assign_type") == "0":  # NET_ADDR_PERM: factory-assigned
            cards.append(address)
    return HardwareFingerprint(_hash_identifiers(serials), _hash_identifiers(cards), _hash_identifiers(virtual))


def _is_serial(text: str) -> bool:
    """Return whether `text` looks like a unique serial number rather than a vendor's placeholder."""
    return len(text) >= 6 and text.lower() not in _PLACEHOLDER_SERIALS and len(set(text) - set(" -.0fF")) >= 2


def _hash_identifiers(values: Iterable[str]) -> tuple[str, ...]:
    """Return up to `IDENTIFIERS_MAX` distinct, truncated hashes of `values`, in sorted order."""
    # Without the prefix, a precomputed table of MAC addresses would reveal them.
    return tuple(sorted({sha256(f"edgecache {value}".encode()).hexdigest()[:16] for value in values})[:IDENTIFIERS_MAX])


def _read_text(path: Path) -> str:
    """Return the stripped content of a text file, or an empty string if it is unreadable."""
    try:
        return path.read_text("utf-8", "replace").strip(" \t\r\n\0")
    except OSError:
        return ""


def _list_directory(directory: Path) -> list[Path]:
    """Return the sorted entries of `directory`, or an empty list if it is unreadable."""
    try:
        return sorted(directory.iterdir())
    except OSError:
        return []

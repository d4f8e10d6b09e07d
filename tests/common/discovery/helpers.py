"""The TXT record that a node announces."""

from __future__ import annotations

ID, BOOT = "1" * 32, "b" * 32


def txt(**overrides: str | bytes) -> bytes:
    """Return a valid TXT record with the given values overridden."""
    values: dict[str, str | bytes] = {"id": ID, "boot": BOOT, "cluster": "home", "version": "1", "http": "7440"}
    values |= {"name": "camera"} | overrides
    strings = [k.encode() + b"=" + (v.encode() if isinstance(v, str) else v) for k, v in values.items()]
    return b"".join(bytes([len(s)]) + s for s in strings)

"""The remedy that both a node's log and `edgecache doctor` give for a node that does not listen on loopback."""

from __future__ import annotations

from .base import Address, format_address


def recommend_loopback(peer_address: Address) -> str:
    """Return the flags with which a node serves its own device, and still meets its peers only at `peer_address`."""
    return (
        f"start it with --listen 127.0.0.1:7440 --peer-listen {format_address(peer_address)}, "
        "or with --listen 0.0.0.0:7440 if clients on other devices use it"
    )

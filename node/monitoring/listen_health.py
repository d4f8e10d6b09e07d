"""Reports a listen address that the device lacks. A node binds it anyway, so a typo would otherwise go unnoticed."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import TYPE_CHECKING

from ...common.discovery.interfaces import parse_network_address
from .health import make_issue

if TYPE_CHECKING:
    from ...protocol.monitoring import Issue


def check_listen_hosts(hosts: Iterable[str], own_addresses: Collection[str]) -> Issue | None:
    """Return an issue for the literal `hosts` that are not among `own_addresses`, unless those are unknown."""
    missing = set(filter(None, map(parse_network_address, hosts))).difference(own_addresses)
    if not missing or not own_addresses:
        return None
    cause = f"the node listens at {' and '.join(sorted(missing))}, which this device does not have"
    remedy = "Connect that network, or restart the node with an address from `ip address` in --listen or --peer-listen."
    return make_issue("members", "A listen address is missing", cause, remedy)

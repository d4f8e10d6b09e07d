"""Turns what the user asked for into the `Settings` that a node runs with."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ....common.discovery.interfaces import is_loopback
from ...resolved_settings import Settings
from .config import default_memory_bytes

if TYPE_CHECKING:
    from ....common.network.base import Address
    from .config import Config


def resolve_settings(config: Config, name: str, peer_listen: Address, http_port: int) -> Settings:
    """Return the settings of a node named `name` that serves peers at `peer_listen` and HTTP on `http_port`."""
    http_host = config.listen[0]
    if is_loopback(http_host) and not is_loopback(peer_listen[0]):
        http_port = 0  # Remote peers cannot reach it.
    return Settings(
        name=name,
        cluster=config.cluster,
        replicas=config.replicas,
        memory_bytes=config.memory_bytes or default_memory_bytes(),
        peer_listen=peer_listen,
        http=(http_host, http_port),
        advertise=config.advertise,
        seeds=config.seeds,
        eviction=config.eviction,
        spares_disk=config.disk_admit == "second-use",
        is_secured=config.cluster_key is not None,
        has_chosen_address=config.has_chosen_address,
        is_cloud=config.role == "cloud",
        prices=config.energy,
        delegate=config.delegate,
        accepts_bulk=config.accept_bulk == "always",
        share_with=config.share_with,
        max_age_s=config.max_age_s,
        strict_width=config.strict_width,
    )

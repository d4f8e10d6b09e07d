"""Reads a node's configuration: flags, `EDGECACHE_*` variables and a TOML file, in this order of precedence."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ....common.command_line import suggest_closest
from ....common.discovery.interfaces import is_loopback
from ....common.text_files import read_toml
from ....protocol.errors import InvalidValue
from ...eviction.policies import DEFAULT_POLICY
from ...peers.cost_model import LATENCY_ONLY, EnergyPrices
from ...peers.offer_table import DelegationPolicy
from ...tiers.memory.address_space import clamp_to_address_space
from ...tiers.memory.monitor import MemoryMonitor
from .flags import build_parser as build_parser
from .parsers import DISK_BYTES_MIN, HTTP_PORT, MEMORY_BYTES_MIN, PARSERS, Address, cloud_node_address

MEMORY_SHARE = 0.25
DISK_SHARE = 0.1
CLOUD_DISK_SHARE = 0.8  # A cloud node's disk is dedicated to the cache.
DEFAULT_DISK_BYTES_MAX = 4 * 1024**3

# Settings whose `Config` field has a different name.
_RENAMED = {
    "memory": "memory_bytes",
    "disk": "disk_bytes",
    "max_age": "max_age_s",
    "encoder_idle": "encoder_idle_s",
    "seed": "seeds",
    "convert": "conversions",
    "host_name": "host_names",
    "allow_origin": "allowed_origins",
}


@dataclass(frozen=True, slots=True)
class Config:
    """One node's configuration."""

    name: str | None = None
    """The display name. Defaults to the hostname, with `-2` and so on for additional nodes on one machine."""
    listen: Address = ("127.0.0.1", HTTP_PORT)
    """The HTTP address. Port 0 selects a free port."""
    peer_listen: Address | None = None
    """The peer address. Defaults to the host of `listen` with the next port, or a free one."""
    advertise: Address | None = None
    """The address that peers should use if a forwarded port leads to `peer_listen`. Defaults to the observed one."""
    host_names: tuple[str, ...] = ()
    """Additional hostnames that clients may use without a token, such as those assigned by a router or proxy."""
    data_dir: Path | None = None
    """Where the node ID, peer addresses and disk tier are stored. Defaults to a path in the XDG data directory."""
    memory_bytes: int | None = None
    """The size of the memory tier. Defaults to 25% of the memory available to this process."""
    disk_bytes: int | None = None
    """The size of the disk tier, or 0 to disable it. Defaults to `default_disk_bytes`, extended to fit its entries."""
    disk_admit: str = "always"
    """The disk admission policy: `always`, or `second-use` for features requested twice (`docs/storage.md`)."""
    eviction: str = DEFAULT_POLICY
    """The eviction policy of the memory tier (`docs/storage.md`)."""
    encoder: str | None = None
    """The spec of the default encoder. See `real_machine.py` for what a node runs without one."""
    no_encoder: bool = False
    """Run no encoder: only store, serve and share features."""
    delegate: DelegationPolicy = DelegationPolicy.AUTO
    """When to delegate encoding to another member (`docs/encoders.md`).

    `auto` delegates if this node cannot encode or, with a cluster key, if another member would finish sooner. `always`
    does the same without requiring a key. `never` disables delegation.
    """
    accept_bulk: str = "always"
    """`never` declines the bulk work of other members, which spares a battery."""
    conversions: tuple[Path, ...] = ()
    """Maps from old features to a new version's (`edgecache-encoder fit`), used until the new ones are encoded."""
    cloud: str | None = None
    """The URL of the cloud tier: s3://, gs://, az://, file:/// or edgecache://HOST:PORT (`docs/cloud.md`)."""
    role: str = "edge"
    """`edge`, or `cloud` for a node outside the cluster that members reach over the WAN with `--cloud`."""
    cluster: str = "default"
    """The cluster name. Nodes connect only to peers with the same name."""
    cluster_key: Path | None = None
    """The cluster key file. With a key, peers on any machine connect over TLS and must have the same key."""
    insecure: bool = False
    """Listen beyond loopback without a key: anybody on the network can read and write features."""
    seeds: tuple[Address, ...] = ()
    """Peer addresses to contact in addition to those discovered by mDNS."""
    no_mdns: bool = False
    """Disable mDNS announcements and discovery."""
    replicas: int = 2
    """The number of nodes that store each entry."""
    energy: EnergyPrices = LATENCY_ONLY
    """The cost of a joule in seconds, and the joules per received byte and per encode (contributing/latency.md)."""
    share_with: int | None = None
    """The ID of a group that may map this node's memory, in addition to the node's own user (`docs/storage.md`)."""
    no_shared_memory: bool = False
    """Disable shared memory, so that all clients use a socket."""
    access_log: Path | None = None
    """The CSV file in which requests are logged for `edgecache-sim` (`docs/simulations.md`)."""
    log_format: str = "text"
    """`text` or `json`."""
    config_file: Path | None = None
    """The TOML file. On SIGHUP, the node reloads it and applies `memory`."""
    max_age_s: float | None = None
    """The age at which features are deleted, or None for no limit (`docs/retention.md`)."""
    strict_width: bool = False
    """Refuse a put whose width differs from that of its encoder's other features, instead of warning."""
    device: str = "auto"
    """Where the encoder runs: `auto`, `cpu`, `cuda` or `mps`."""
    encoder_threads: int | None = None
    """The number of inference threads. Defaults to all cores but one, up to 4."""
    encoder_idle_s: float | None = None
    """How long a model stays loaded without a request. By default, only secondary encoders are unloaded."""
    tls_cert: Path | None = None
    """The operator's HTTPS certificate chain. With it, plain HTTP is limited to loopback."""
    tls_key: Path | None = None
    """The certificate's private key. Defaults to the certificate's file."""
    fallback_encoder: str | None = None
    """The spec to run if no encoder is chosen and torch is missing. The files in `packaging/` set it."""
    secondary_encoders: tuple[str, ...] = ()
    """The specs that precede `encoder` when `--encoder` is repeated. They serve requests that name them."""
    allowed_origins: tuple[str, ...] = ()
    """The origins whose web pages may call the node, in the form that browsers send."""

    def peer_candidates(self, http_port: int) -> list[Address]:
        """Return the addresses on which to try listening for peers, in order of preference."""
        if self.peer_listen is not None:
            return [self.peer_listen]
        host = self.listen[0]
        if self.listen[1] == 0 or http_port >= 65535:
            return [(host, 0)]
        return [(host, http_port + 1), (host, 0)]


def load(argv: Sequence[str], environment: Mapping[str, str], parser: argparse.ArgumentParser | None = None) -> Config:
    """Build the configuration from flags, environment variables and the TOML file.

    Raises `InvalidValue` naming any invalid setting. As usual with argparse, an unknown flag or `--help` exits.
    """
    parsed = vars((parser or build_parser()).parse_args(argv))
    flags = {f"--{key.replace('_', '-')}": (key, value) for key, value in parsed.items() if value is not None}
    variables = {
        name: (key, environment[name]) for key in PARSERS if (name := f"EDGECACHE_{key.upper()}") in environment
    }
    layers: list[dict[str, tuple[str, Any]]] = [flags, variables]
    _, config_file = flags.pop("--config", ("", environment.get("EDGECACHE_CONFIG")))
    if config_file is not None:
        table = _read_toml(Path(config_file))
        layers.append({f"{config_file}: {key}": (key, value) for key, value in table.items()})
    values: dict[str, Any] = {}
    for layer in layers:
        layer_values = {}
        for source, (key, raw) in layer.items():
            try:
                layer_values[key] = PARSERS[key](raw)
            except InvalidValue as error:
                raise InvalidValue(f"{source}: {error}") from None
        if layer_values.get("encoder") and layer_values.get("no_encoder"):
            raise InvalidValue("--encoder and --no-encoder exclude each other")
        if "no_encoder" in values or values.get("encoder"):  # a layer of higher precedence decides
            layer_values.pop("encoder", None)
            layer_values.pop("no_encoder", None)
        values = layer_values | values
    if values.get("insecure") and "cluster_key" in values:
        # Even from different sources: a forgotten line in a file must not open a cluster that has a key.
        raise InvalidValue(
            "--cluster-key and --insecure exclude each other: the first admits only nodes with the key, the second all"
        )
    if specs := values.pop("encoder", ()):
        values |= {"encoder": specs[-1], "secondary_encoders": specs[:-1]}
    config = Config(
        **{_RENAMED.get(key, key): value for key, value in values.items()},
        config_file=Path(config_file) if config_file is not None else None,
    )
    if config.tls_key is not None and config.tls_cert is None:
        raise InvalidValue("--tls-key needs --tls-cert FILE")
    _check_cloud(config)
    return config


def _check_cloud(config: Config) -> None:
    """Raise `InvalidValue` for an unencrypted remote cloud node, or for flags that `--role cloud` does not support."""
    if config.role == "cloud":
        for flag, value in (("--cloud", config.cloud), ("--seed", config.seeds), ("--encoder", config.encoder)):
            if value:
                raise InvalidValue(f"--role cloud: cannot take {flag}: a cloud node only serves requests")
        if config.disk_admit != "always":
            raise InvalidValue(
                f"--role cloud: cannot take --disk-admit {config.disk_admit}: a cloud node stores all features"
            )
        addresses = [config.listen, *([config.peer_listen] if config.peer_listen is not None else [])]
        if config.insecure and any(not is_loopback(host) for host, _ in addresses):
            raise InvalidValue(
                "--role cloud: needs --cluster-key FILE to listen beyond loopback, and does not take --insecure: "
                "otherwise anybody who reaches it could read and replace the features of every site"
            )
        return
    address = cloud_node_address(config.cloud) if config.cloud is not None else None
    if address is not None and config.cluster_key is None and not is_loopback(address[0]):
        raise InvalidValue(
            f"--cloud {config.cloud}: a cloud node on another machine needs --cluster-key FILE with its key"
        )


def default_memory_bytes() -> int:
    """Return 25% of the memory available to this process, as limited by the machine, cgroup or address space."""
    usable = MemoryMonitor().limit_bytes or os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return max(MEMORY_BYTES_MIN, clamp_to_address_space(int(min(usable, 2 * sys.maxsize) * MEMORY_SHARE)))


def default_disk_bytes(directory: Path, used_bytes: int, *, is_cloud: bool = False) -> int:
    """Return the default disk tier size, or 0 if it would be too small to be useful.

    The default is 10% of the free space up to 4 GiB, or 80% without a cap for a cloud node. `used_bytes`, which the
    tier already occupies, counts as free.
    """
    fs = os.statvfs(directory)
    free_bytes = fs.f_bavail * fs.f_frsize + used_bytes
    size = int(free_bytes * CLOUD_DISK_SHARE) if is_cloud else min(int(free_bytes * DISK_SHARE), DEFAULT_DISK_BYTES_MAX)
    return size if size >= DISK_BYTES_MIN else 0


def _read_toml(path: Path) -> dict[str, Any]:
    """Return the raw settings in a TOML file. Raises `InvalidValue` if it is unreadable or has an unknown key."""
    try:
        table = {key.replace("-", "_"): value for key, value in read_toml(path).items()}
    except InvalidValue as error:
        raise InvalidValue(f"--config {error}") from None
    unknown = sorted(table.keys() - PARSERS.keys())
    if unknown:
        hint = suggest_closest(unknown[0], PARSERS)
        raise InvalidValue(f"{path}: {unknown[0]}: no such setting; expected one of {', '.join(sorted(PARSERS))}{hint}")
    return table

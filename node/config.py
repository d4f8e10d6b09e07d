"""Reads a node's configuration: flags, `EDGECACHE_*` variables and a TOML file, in this order of precedence."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..common.command_line import OneLineParser, nearest
from ..common.discovery.interfaces import is_loopback
from ..common.text_files import read_toml
from ..protocol.errors import InvalidValue
from .eviction.policies import POLICIES, POLICY_USUAL
from .peers.cost import ONLY_TIME, Prices
from .peers.offers import Delegate
from .setting_values import DISK_BYTES_MIN, HTTP_PORT, MEMORY_BYTES_MIN, READERS, Address, cloud_node_address
from .store.memory.addresses import fitting
from .store.memory.readings import MemoryReadings

MEMORY_SHARE = 0.25
DISK_SHARE = 0.1
CLOUD_DISK_SHARE = 0.8  # the disk of a cloud node has no other use
DISK_BYTES_USUAL_MAX = 4 * 1024**3

# Settings whose field of `Config` has another name.
_RENAMED = {
    "memory": "memory_bytes",
    "disk": "disk_bytes",
    "max_age": "max_age_s",
    "seed": "seeds",
    "convert": "conversions",
    "host_name": "host_names",
}


@dataclass(frozen=True, slots=True)
class Config:
    """One node's configuration."""

    name: str | None = None
    """The node's name for people; default: the host's name, with `-2` and so on for further nodes on one machine."""
    listen: Address = ("127.0.0.1", HTTP_PORT)
    """Where it listens for HTTP; port 0 takes a free one."""
    peer_listen: Address | None = None
    """Where it listens for peers; default: the host of `listen`, the port after its port, or a free one."""
    advertise: Address | None = None
    """Where peers reach it, if a published or forwarded port leads to `peer_listen`; default: where they met it."""
    host_names: tuple[str, ...] = ()
    """Further host names that clients may use without a token, such as those that a router or a proxy gives it."""
    data_dir: Path | None = None
    """Where it keeps its id, peers' addresses and disk tier; default: a directory below the XDG data directory."""
    memory_bytes: int | None = None
    """Memory for features; default: 25 % of the memory that this process may use."""
    disk_bytes: int | None = None
    """Disk space for features, 0 for none; default: 10 % of the free space, 4 GiB at most."""
    disk_admit: str = "always"
    """Which features go to disk: `always` all, or with `second-use` only those requested twice; `docs/disk.md`."""
    eviction: str = POLICY_USUAL
    """The policy that picks what to evict when memory is full; `docs/eviction.md` compares them."""
    encoder: str | None = None
    """SPEC of the encoder for images on a miss; default: `edgecache/tiny` if torch is installed."""
    no_encoder: bool = False
    """Run no encoder: only store, serve and share features."""
    delegate: Delegate = Delegate.AUTO
    """When another member encodes an image on a miss: `auto`: if this node cannot, and in a cluster with a key also if
    the other finishes sooner; `always`: the latter even without a key; `never`; `docs/encoders.md`."""
    conversions: tuple[Path, ...] = ()
    """Maps from old features to a new version's (`edgecache-encoder fit`), used until the new ones are encoded."""
    cloud: str | None = None
    """Storage for what the devices cannot keep: an object store, s3://, gs://, az:// or file:///, or a cloud node,
    edgecache://HOST:PORT; `docs/cloud.md`."""
    role: str = "edge"
    """`edge`, or `cloud`: a node outside the cluster, which the members reach over the WAN by `--cloud`."""
    cluster: str = "default"
    """Only nodes of one cluster name talk to each other."""
    cluster_key: Path | None = None
    """The file of the cluster key: peers speak TLS, and the node accepts only those with the key, on any machine."""
    insecure: bool = False
    """Listen beyond loopback without a key: anybody on the network can read and write features."""
    seeds: tuple[Address, ...] = ()
    """Peer addresses to call besides those that mDNS finds."""
    no_mdns: bool = False
    """Neither announce this node nor look for others by mDNS."""
    replicas: int = 2
    """How many nodes keep each feature."""
    energy: Prices = ONLY_TIME
    """The price of a joule in seconds, and the joules of a received byte and of an encode; `docs/waiting.md`."""
    share_with: int | None = None
    """A group whose programs may read this node's memory, as those of its own user may; `docs/memory.md`."""
    no_shared_memory: bool = False
    """Let no program read this node's memory: all ask over a socket."""
    access_log: Path | None = None
    """Where it writes which images are asked for, and when, as `edgecache-sim` reads it; `docs/simulations.md`."""
    log_format: str = "text"
    """`text` or `json`."""
    config_file: Path | None = None
    """The TOML file; on SIGHUP the node reads it again, and applies `memory`."""
    max_age_s: float | None = None
    """The age at which features are deleted; default: no limit; `docs/retention.md`."""
    strict_width: bool = False
    """Refuse a put whose width differs from that of its encoder's other features, instead of warning."""

    def peer_candidates(self, http_port: int) -> list[Address]:
        """The addresses to try for the peer port, in order."""
        if self.peer_listen is not None:
            return [self.peer_listen]
        host = self.listen[0]
        if self.listen[1] == 0 or http_port >= 65535:
            return [(host, 0)]
        return [(host, http_port + 1), (host, 0)]


def load(argv: Sequence[str], environment: Mapping[str, str], parser: argparse.ArgumentParser | None = None) -> Config:
    """The configuration from flags, variables and the file; InvalidValue names the wrong one.

    A wrong flag, and `--help`, end the process as argparse does.
    """
    parsed = vars((parser or flag_parser()).parse_args(argv))
    flags = {f"--{key.replace('_', '-')}": (key, value) for key, value in parsed.items() if value is not None}
    variables = {
        name: (key, environment[name]) for key in READERS if (name := f"EDGECACHE_{key.upper()}") in environment
    }
    layers: list[dict[str, tuple[str, Any]]] = [flags, variables]
    _, config_file = flags.pop("--config", ("", environment.get("EDGECACHE_CONFIG")))
    if config_file is not None:
        table = _read_toml(Path(config_file))
        layers.append({f"{config_file}: {key}": (key, value) for key, value in table.items()})
    values: dict[str, Any] = {}
    for layer in layers:
        read = {}
        for spelled, (key, raw) in layer.items():
            try:
                read[key] = READERS[key](raw)
            except InvalidValue as error:
                raise InvalidValue(f"{spelled}: {error}") from None
        if "encoder" in read and read.get("no_encoder"):
            raise InvalidValue("--encoder and --no-encoder exclude each other")
        if "no_encoder" in values or "encoder" in values:  # a layer of higher precedence decides
            read.pop("encoder", None)
            read.pop("no_encoder", None)
        values = read | values
    if values.get("insecure") and "cluster_key" in values:
        # Even from different sources: a forgotten line in a file must not open a cluster that has a key.
        raise InvalidValue(
            "--cluster-key and --insecure exclude each other: the first admits only nodes with the key, the second all"
        )
    config = Config(
        **{_RENAMED.get(key, key): value for key, value in values.items()},
        config_file=Path(config_file) if config_file is not None else None,
    )
    _check_cloud(config)
    return config


def _check_cloud(config: Config) -> None:
    """Refuse a cloud without encryption, and flags that a cloud node cannot take, since it only answers."""
    if config.role == "cloud":
        for flag, given in (("--cloud", config.cloud), ("--seed", config.seeds), ("--encoder", config.encoder)):
            if given:
                raise InvalidValue(f"--role cloud: cannot take {flag}: a cloud node only answers")
        if config.disk_admit != "always":
            raise InvalidValue(
                f"--role cloud: cannot take --disk-admit {config.disk_admit}: a cloud node stores all features"
            )
        listens_at = [config.listen, *([config.peer_listen] if config.peer_listen is not None else [])]
        if config.insecure and any(not is_loopback(host) for host, _ in listens_at):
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


def flag_parser() -> argparse.ArgumentParser:
    """The flags of `edgecache-node`. Their values stay text, so that flags, variables and the file share one reader."""
    parser = OneLineParser(
        prog="edgecache-node",
        description="One member of a cluster of devices that share the features of images.",
        epilog="Every flag is also a key of the TOML file and a variable: --peer-listen, peer_listen, "
        "EDGECACHE_PEER_LISTEN. Flags override variables, and those the file.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--name", help="the node's name for people (default: the host's name)")
    add("--listen", metavar="HOST:PORT", help="address for HTTP (default: 127.0.0.1:7440; port 0 takes a free one)")
    add("--peer-listen", metavar="HOST:PORT", help="address for peers (default: the port after that of --listen: 7441)")
    add(
        "--advertise",
        metavar="HOST:PORT",
        help="address at which peers reach this node through a published or forwarded port",
    )
    add("--host-name", metavar="NAME", action="append", help="accept requests for this host name too, such as one "
        "from a router, a proxy or Kubernetes; repeatable (default: this machine's names, every address)")  # fmt: skip
    add(
        "--data-dir",
        metavar="DIR",
        help="directory for the node's id, peers and disk tier (default: below the XDG data directory)",
    )
    add("--memory", metavar="SIZE", help="memory for features, such as 512MiB (default: 25 %% of the available memory)")
    add("--disk", metavar="SIZE", help="disk space for features, such as 8GiB; 0: memory only (default: 10 %% of the "
        "free space in --data-dir, at most 4GiB)")  # fmt: skip
    add("--disk-admit", metavar="always|second-use", help="second-use: write only features requested twice, to spare "
        "an SD card (default: always)")  # fmt: skip
    add("--max-age", metavar="DURATION", help="delete features at this age, such as 12h or 7d. Features stored without "
        "this flag have no age and are deleted at startup, so set it on every node (default: off)")  # fmt: skip
    add("--strict-width", action="store_true", default=None, help="refuse a put whose width differs from that of its "
        "encoder's other features (default: accept it with a warning)")  # fmt: skip
    add("--eviction", metavar="POLICY", help="which features to evict when memory is full: one of "
        f"{', '.join(POLICIES)} (default: {POLICY_USUAL})")  # fmt: skip
    add("--encoder", metavar="SPEC", help="edgecache/tiny, hf:ID-or-directory, vit:FILE, onnx:FILE, PROFILE.toml or "
        "module:python.path:factory (default: edgecache/tiny if torch is installed)")  # fmt: skip
    add("--no-encoder", action="store_true", default=None, help="run no encoder: only store, serve and share features")
    add("--delegate", metavar="auto|never|always", help="when other members encode images for this node. auto: if it "
        "cannot, and in a cluster with a key also if they finish sooner; always: the latter even without a key; "
        "never")  # fmt: skip
    add("--convert", metavar="FILE", action="append", help="after an upgrade, convert the old version's features "
        "by this map (edgecache-encoder fit) until the new ones are encoded; repeatable")  # fmt: skip
    add("--cloud", metavar="URL", help="storage for what the devices cannot keep: an object store, s3://BUCKET/PREFIX, "
        "gs://, az:// or file:///DIR (needs edgecache[cloud]), or a cloud node, edgecache://HOST:PORT")  # fmt: skip
    add("--role", metavar="edge|cloud", help="cloud: not a member of the cluster, but a node with a big disk that "
        "members reach by --cloud edgecache://HOST:PORT, with this node's peer port (default: edge)")  # fmt: skip
    add("--cluster", metavar="NAME", help="only nodes of one cluster name talk to each other (default: default)")
    add(
        "--cluster-key",
        metavar="FILE",
        help="admit only nodes and programs with this key; edgecache key new FILE makes one",
    )
    add("--insecure", action="store_true", default=None, help="listen beyond loopback without a key")
    add("--seed", metavar="HOST:PORT", action="append", help="peer to call besides those that mDNS finds; repeatable")
    add(
        "--no-mdns",
        action="store_true",
        default=None,
        help="neither announce this node nor search for others by mDNS: use only seeds and known peers",
    )
    add("--replicas", metavar="N", help="how many nodes keep each feature (default: 2)")
    add("--energy", metavar="S,J,J", help="on a battery: the price of a joule in seconds, the joules to receive a byte "
        "and to encode an image, such as 0.1,1e-6,2.4 (default: only time counts)")  # fmt: skip
    add("--share-with", metavar="GROUP", help="let programs of this group on this device read the node's memory, all "
        "namespaces included (default: only those of the node's own user)")  # fmt: skip
    add("--no-shared-memory", action="store_true", default=None, help="let no program read the node's memory: they ask "
        "over a socket, which takes longer")  # fmt: skip
    add(
        "--config",
        metavar="FILE.toml",
        help="read these settings from a file; on SIGHUP the node reads its memory setting again",
    )
    add("--access-log", metavar="FILE.csv", help="write each request's time, device and digest there, for "
        "edgecache-sim to replay; 128 MiB at most")  # fmt: skip
    add("--log-format", metavar="text|json", help="format of the log on standard error (default: text)")
    parser.add_version()
    return parser


def default_memory_bytes() -> int:
    """25 % of the memory that this process may use: the machine's, its cgroup's, or its address space."""
    usable = MemoryReadings().limit_bytes or os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return max(MEMORY_BYTES_MIN, fitting(int(min(usable, 2 * sys.maxsize) * MEMORY_SHARE)))


def default_disk_bytes(directory: Path, held_bytes: int, *, is_cloud: bool = False) -> int:
    """10 % of the free space on the file system of `directory`, where we already hold `held_bytes`; 4 GiB at most.

    80 % for a cloud node, without that limit. 0 if it would be too little to be useful.
    """
    there = os.statvfs(directory)
    free_bytes = there.f_bavail * there.f_frsize + held_bytes
    share = int(free_bytes * CLOUD_DISK_SHARE) if is_cloud else min(int(free_bytes * DISK_SHARE), DISK_BYTES_USUAL_MAX)
    return share if share >= DISK_BYTES_MIN else 0


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        table = {key.replace("-", "_"): value for key, value in read_toml(path).items()}
    except InvalidValue as error:
        raise InvalidValue(f"--config {error}") from None
    unknown = sorted(table.keys() - READERS.keys())
    if unknown:
        meant = nearest(unknown[0], READERS)
        raise InvalidValue(f"{path}: {unknown[0]}: no such setting; there are {', '.join(sorted(READERS))}{meant}")
    return table

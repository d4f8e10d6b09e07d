"""The command line of `edgecache-node`. The settings reference is generated from it."""

from __future__ import annotations

import argparse

from ....common.command_line import OneLineParser
from ...eviction.policies import DEFAULT_POLICY, POLICIES

_EXAMPLES = [
    "edgecache-node --encoder dinov2-small",
    "edgecache-node --encoder siglip2-base --encoder dinov2-small",
    "edgecache-node --cluster-key cluster.key --listen 0.0.0.0:7440",
    "edgecache-node --no-encoder --memory 256MiB --cloud s3://my-bucket/edgecache",
]


def build_parser() -> argparse.ArgumentParser:
    """Build the parser. Values stay strings, so that flags, variables and the TOML file share their validation."""
    parser = OneLineParser(
        prog="edgecache-node",
        description="Run a node in a cluster of devices that share image features. Every flag is also a TOML key and "
        "an environment variable: --peer-listen, peer_listen, EDGECACHE_PEER_LISTEN. Flags override variables, and "
        "variables override the file.",
        examples=_EXAMPLES,
        allow_abbrev=False,
    )
    parser.add_version()

    add = parser.add_argument_group("getting started").add_argument
    add(
        "--encoder",
        metavar="SPEC",
        action="append",
        help="model to run on a miss: dinov2-small (recommended), siglip2-base, siglip-base, hf:ID-or-directory, "
        "vit:FILE, onnx:FILE, PROFILE.toml or module:python.path:factory; repeatable, and the last serves "
        "requests that name no encoder "
        "(default: the cluster's model, or else dinov2-small; the test model edgecache/tiny if torch is installed)",
    )
    add("--cluster-key", metavar="FILE", help="admit only devices with this key, from edgecache key new FILE")
    add("--listen", metavar="HOST:PORT", help="HTTP address; port 0 selects a free port (default: 127.0.0.1:7440)")
    add("--memory", metavar="SIZE", help="memory for features, such as 512MiB (default: 25%% of the available memory)")
    add(
        "--disk",
        metavar="SIZE",
        help="disk space for features; 0 disables it "
        "(default: 10%% of the free space, at most 4GiB, but never less than is stored)",
    )

    add = parser.add_argument_group("addresses").add_argument
    add("--peer-listen", metavar="HOST:PORT", help="peer address (default: the --listen port plus one)")
    add("--advertise", metavar="HOST:PORT", help="peer address as seen through a forwarded port")
    add(
        "--host-name",
        metavar="NAME",
        action="append",
        help="also accept requests without a token for this host name; repeatable",
    )

    add = parser.add_argument_group("cluster").add_argument
    add("--name", metavar="NAME", help="display name of the node (default: the hostname)")
    add("--cluster", metavar="NAME", help="only nodes with the same cluster name connect (default: default)")
    add("--seed", metavar="HOST:PORT", action="append", help="peer to contact in addition to mDNS results; repeatable")
    add("--no-mdns", action="store_true", default=None, help="use only seeds and known peers")
    add("--replicas", metavar="N", help="number of nodes that store each entry (default: 2)")

    add = parser.add_argument_group("security").add_argument
    add("--insecure", action="store_true", default=None, help="listen beyond loopback without a key")
    add("--tls-cert", metavar="FILE", help="serve HTTPS with this PEM certificate, and plain HTTP only on loopback")
    add("--tls-key", metavar="FILE", help="the certificate's private key (default: in the --tls-cert file)")
    add(
        "--allow-origin",
        metavar="ORIGIN",
        action="append",
        help="let web pages of this origin, such as https://app.example.org, call the node (CORS); repeatable",
    )
    add("--share-with", metavar="GROUP", help="let this group read the node's memory, all namespaces included")
    add(
        "--no-shared-memory",
        action="store_true",
        default=None,
        help="serve local clients over a socket, which is slower",
    )

    add = parser.add_argument_group("storage").add_argument
    add(
        "--data-dir",
        metavar="DIR",
        help="directory for the node's state and disk tier (default: under the XDG data directory)",
    )
    add(
        "--disk-admit",
        metavar="always|second-use",
        help="second-use spares an SD card by writing only features requested twice (default: always)",
    )
    add(
        "--max-age",
        metavar="DURATION",
        help="delete features at this age, such as 12h or 7d. Features stored without this flag are deleted at "
        "startup, so set it on every node",
    )
    add(
        "--strict-width",
        action="store_true",
        default=None,
        help="refuse a put whose width differs from its encoder's, instead of warning",
    )
    add("--eviction", metavar="POLICY", help=f"one of {', '.join(POLICIES)} (default: {DEFAULT_POLICY})")
    add(
        "--cloud",
        metavar="URL",
        help="cloud tier: s3://BUCKET/PREFIX, gs://, az://, file:///DIR or edgecache://HOST:PORT",
    )
    add("--role", metavar="edge|cloud", help="cloud serves as the cloud tier of other nodes (default: edge)")

    add = parser.add_argument_group("encoding").add_argument
    add("--no-encoder", action="store_true", default=None, help="only store, serve and share features")
    add("--fallback-encoder", metavar="SPEC", help="model to load at startup if there is neither --encoder nor torch")
    add("--device", metavar="auto|cpu|cuda|mps", help="where hf:, vit: and onnx: encoders run (default: auto)")
    add("--encoder-threads", metavar="N", help="threads that decode and encode (default: all cores, at most 4)")
    add(
        "--encoder-idle",
        metavar="DURATION",
        help="unload a model after this long without a miss, such as 10m (default: never for the last --encoder, "
        "5m for the others)",
    )
    add(
        "--delegate",
        metavar="auto|never|always",
        help="auto lets another member encode if this node cannot or, with a cluster key, is slower; always needs no "
        "key (default: auto)",
    )
    add(
        "--accept-bulk",
        metavar="always|never",
        help="never spares a battery by declining the folders and batches of other members (default: always)",
    )
    add(
        "--convert",
        metavar="FILE",
        action="append",
        help="convert an old version's features with this map from edgecache-encoder fit; repeatable",
    )
    add(
        "--energy",
        metavar="S,J,J",
        help="battery costs: seconds per joule, joules per received byte and joules per image, such as 0.1,1e-6,2.4",
    )

    add = parser.add_argument_group("files and logs").add_argument
    add("--config", metavar="FILE.toml", help="read settings from this file; SIGHUP reloads the memory setting")
    add("--access-log", metavar="FILE.csv", help="log requests for edgecache-sim, using up to 128 MiB")
    add("--log-format", metavar="text|json", help="format of the log on standard error (default: text)")
    return parser

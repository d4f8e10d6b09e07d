"""Derives the command line of `edgecache-node`, and through it the settings reference, from the fields of `Config`."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable
from dataclasses import field, fields
from enum import Enum
from typing import Any, NamedTuple, TypeVar

from ....common.command_line import OneLineParser
from .parsers import Choice

_T = TypeVar("_T")

_EXAMPLES = [
    "edgecache-node --encoder dinov2-small",
    "edgecache-node --encoder dinov2-small --cluster-key cluster.key --listen 0.0.0.0:7440",
    "edgecache-node --no-encoder --memory 256MiB --cloud s3://my-bucket/edgecache",
]
# `--help` explains these and the group START, and only names the other flags.
_COMMON_FLAGS = ("--name", "--seed", "--data-dir", "--max-age", "--cloud", "--no-encoder", "--device", "--config")


class Group(Enum):
    """A section of `--help` and of the reference."""

    START = "getting started"
    ADDRESSES = "addresses"
    CLUSTER = "cluster"
    SECURITY = "security"
    STORAGE = "storage"
    ENCODING = "encoding"
    FILES = "files and logs"


class Setting(NamedTuple):
    """How a user sets one field of `Config`. See `setting`."""

    key: str
    parse: Callable[[object], object] | None
    group: Group
    help: str
    metavar: str | None
    repeats: bool


def setting(
    default: _T,
    parse: Callable[[object], object] | None,
    group: Group,
    *,
    help: str,
    key: str = "",
    metavar: str | None = None,
    repeats: bool = False,
) -> _T:
    """Declare a dataclass field that the user can set.

    Args:
        parse: Validates a string or a TOML value. It is None for the TOML file itself, which is read first.
        help: A format string, which may refer to `{default}`.
        key: The TOML key, if it differs from the field's name. The flag and the variable are named after it.
        metavar: The value's name in `--help`. A `Choice` defaults to its names. Any other flag without one is a switch.
        repeats: Whether the flag may be given several times.
    """
    if metavar is None and isinstance(parse, Choice):
        metavar = "|".join(parse.names)
    declared = Setting(key, parse, group, help.format(default=default), metavar, repeats)
    return field(default=default, metadata={Setting: declared})


def list_settings(config_class: type) -> dict[str, Setting]:
    """Return the settings of a dataclass by the names of their fields."""
    settings = {}
    for each in fields(config_class):
        if (declared := each.metadata.get(Setting)) is not None:
            settings[each.name] = declared._replace(key=declared.key or each.name)
    return settings


def build_flag_parser(settings: Iterable[Setting]) -> argparse.ArgumentParser:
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
    groups = {group: parser.add_argument_group(group.value) for group in Group}
    folded = []
    for each in settings:
        options: dict[str, Any] = {"action": "store_true"}
        if each.metavar is not None:
            options = {"action": "append" if each.repeats else None, "metavar": each.metavar}
        flag = "--" + each.key.replace("_", "-")
        groups[each.group].add_argument(flag, default=None, help=each.help.replace("%", "%%"), **options)
        if each.group is not Group.START and flag not in _COMMON_FLAGS:
            folded.append(flag)
    parser.fold(folded)
    return parser

"""Turns the flags that `cluster`, `plan` and `sweep` share into a scenario, and back into a command."""

from __future__ import annotations

import argparse
import shlex
from typing import Any

from ..common.escaping import escape_controls
from .replay import fit_to_log
from .scenario import Scenario, apply_overrides, load_scenario

# The flags that have the same name as their key in a scenario file.
_SETTINGS = (
    *("workload", "devices", "model", "link", "policy", "memory", "disk"),
    *("uplink", "site", "sites", "library", "cloud_ms", "hours", "seed", "image_key", "image_urls"),
)


def load_fleet(arguments: argparse.Namespace, default: Scenario) -> Scenario:
    """Return `--scenario`, or else `default`, with the other flags applied. Raises `InvalidValue` if it is invalid."""
    base = default if arguments.scenario is None else load_scenario(arguments.scenario, {})
    return fit_to_log(apply_overrides(base, collect_overrides(arguments)))


def collect_overrides(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the settings that were given as flags, in the form of a scenario file."""
    overrides = _omit_unset({name: getattr(arguments, name) for name in (*_SETTINGS, "no_encoder")})
    if device := _omit_unset({"kind": arguments.profile, "encode_ms": arguments.encode_ms}):
        overrides["device"] = device
    if helper := _omit_unset({"kind": arguments.helper, "encode_ms": arguments.helper_encode_ms}):
        overrides["helper"] = helper
    return overrides


def format_command(arguments: argparse.Namespace) -> str:
    """Return the `cluster` command for the same fleet, without the flags for a helper or for output files."""
    words = ["edgecache-sim", "cluster"]
    for name in ("scenario", *_SETTINGS, "profile", "encode_ms"):
        value = getattr(arguments, name)
        if isinstance(value, float) and value.is_integer():
            value = int(value)
        if value is not None:
            words += [f"--{name.replace('_', '-')}", str(value)]
    return escape_controls(shlex.join(words))


def _omit_unset(settings: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in settings.items() if value is not None}

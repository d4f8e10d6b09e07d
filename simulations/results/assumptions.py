"""States the memory, disk, cloud and shared files that a report's figures depend on."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ...common.escaping import escape_controls
from ..library import parse_share
from ..machines.cloud import default_latency_ms
from ..machines.devices import VLM
from ..machines.links import LINKS
from ..workloads.catalog import IDENTICAL_FILES

LISTED_ADDRESSES_MAX = 3
ADDRESS_CHARS_MAX = 45  # The longest IPv6 address.
_LOGGED_FILES = "the images that have the same digest or name in the log"


def describe_assumptions(runs: Sequence[Mapping[str, Any]]) -> str:
    """Return one line for the settings of one or more runs, which are in the form that `describe_scenario` gives."""
    memory = _list_choices(format_capacity(run["memory_bytes"]) for run in runs)
    disk = _list_choices(_describe_disk(run["disk_bytes"]) for run in runs)
    cloud = _list_choices(map(_describe_distance, runs))
    sites = _list_choices(f"{run['sites'] - 1:,}" for run in runs)
    others = {"0": "no other site", "1": "1 other site"}.get(sites, f"{sites} other sites")
    library = _list_choices(describe_library(run["library"]) for run in runs)
    helper = _list_choices(_describe_helper(run["helper_numbers"]) for run in runs)
    line = f"Assumed: {memory} of memory and {disk} per device{helper}; a cloud {cloud}, with {others} and {library}"
    if any(run["model"] == VLM for run in runs):
        line += f". The times of {VLM} are those of its vision tower, and exclude the language model."
    return line


def describe_identical_files(runs: Sequence[Mapping[str, Any]]) -> str:
    """Return what the workloads of `runs` suppose that devices share, on which every hit from a peer depends."""
    files = _list_choices(IDENTICAL_FILES.get(run["workload"], _LOGGED_FILES) for run in runs)
    return f"Assumed identical across devices: {files}. Live frames never are, even if two cameras see one scene."


def describe_addresses(addresses: Sequence[str], total: int) -> list[str]:
    """Return a line with the first of a web log's `total` clients, so that a misread field shows, or else no line."""
    if not total:
        return []
    listed = [escape_controls(address[:ADDRESS_CHARS_MAX]) for address in addresses[:LISTED_ADDRESSES_MAX]]
    more = f" and {total - len(listed):,} more" if total > len(listed) else ""
    return [f"Devices in the log: {', '.join(listed)}{more}"]


def describe_library(library: str) -> str:
    """Return a phrase for the library setting."""
    if library == "none":
        return "no library"
    return f"the library {escape_controls(library)}" if parse_share(library) is None else f"a {library} library"


def _describe_helper(numbers: Mapping[str, Any] | str) -> str:
    """Return the helper's own capacity, if it has any. A sweep's rows hold `numbers` as JSON."""
    own = json.loads(numbers) if isinstance(numbers, str) else numbers
    sizes = [f"{format_capacity(own['memory'])} of memory"] if "memory" in own else []
    sizes += [_describe_disk(own["disk"])] if "disk" in own else []
    return f" ({' and '.join(sizes)} on the helper)" if sizes else ""


def _describe_distance(run: Mapping[str, Any]) -> str:
    return f"{run['cloud_ms'] or default_latency_ms(LINKS[run['uplink']]):g} ms away over {run['uplink']}"


def _describe_disk(size: int) -> str:
    return f"{format_capacity(size)} of disk" if size else "no disk"


def format_capacity(size: int) -> str:
    if size < 2**20:
        return f"{size / 2**10:g} KiB"
    return f"{size / 2**30:g} GiB" if size >= 2**30 else f"{size / 2**20:g} MiB"


def _list_choices(phrases: Iterable[str]) -> str:
    *others, last = dict.fromkeys(phrases)
    return f"{', '.join(others)} or {last}" if others else last

"""Writes the tables of docs/configuration.md: `python -m tests.settings`. A test compares them with the code."""

from __future__ import annotations

import argparse
import re
from pathlib import Path

from edgecache.node import config, setting_values

PAGE = Path(__file__).parents[1] / "docs/configuration.md"
BEGIN, END = (
    "<!-- written by `python -m tests.settings`: begin -->\n",
    "<!-- written by `python -m tests.settings`: end -->\n",
)

GROUPS = {
    "Identity and addresses": ("name", "listen", "peer_listen", "advertise", "host_name", "data_dir"),
    "Cluster membership": ("cluster_key", "insecure", "cluster", "seed", "no_mdns"),
    "Shared memory": ("share_with", "no_shared_memory"),
    "Storage": (
        "memory",
        "disk",
        "disk_admit",
        "max_age",
        "strict_width",
        "eviction",
        "replicas",
        "cloud",
        "role",
    ),
    "Encoding": ("encoder", "no_encoder", "device", "encoder_threads", "encoder_idle", "delegate", "convert", "energy"),
    "Files and logs": ("config", "access_log", "log_format"),
}
_MIB = 1024**2
LIMITS = {
    "name": f"{setting_values.NAME_BYTES_MAX} bytes",
    "cluster": f"{setting_values.NAME_BYTES_MAX} bytes",
    "memory": f"{setting_values.MEMORY_BYTES_MIN // _MIB}MiB to {setting_values.MEMORY_BYTES_MAX // _MIB**2}TiB",
    "disk": f"0, or at least {setting_values.DISK_BYTES_MIN // _MIB}MiB",
    "max_age": f"{setting_values.AGE_S_MIN}s to {setting_values.AGE_DAYS_MAX}d",
    "encoder_idle": f"{setting_values.AGE_S_MIN}s to {setting_values.AGE_DAYS_MAX}d",
    "encoder_threads": f"1 to {setting_values.ENCODER_THREADS_MAX}",
    "replicas": f"1 to {setting_values.REPLICAS_MAX}",
    "access_log": "a name that ends in .csv",
}
MORE = {
    "retention": ("max_age",),
    "networks": ("advertise", "seed"), "running": ("cluster_key",), "memory": ("memory", "share_with"),
    "disk": ("disk", "disk_admit"), "eviction": ("eviction",), "cloud": ("cloud", "role"),
    "encoders": ("encoder", "device", "delegate", "convert"), "waiting": ("energy",), "simulations": ("access_log",),
}  # fmt: skip


def tables() -> str:
    """Render the node settings as one Markdown table per group."""
    actions = {action.dest: action for action in config.build_parser()._actions if action.dest.isidentifier()}
    del actions["help"]
    text = ""
    for group, names in GROUPS.items():
        text += f"\n### {group}\n\n| flag, variable | what it does | default | limits |\n|---|---|---|---|\n"
        text += "".join(_row(actions.pop(name)) for name in names)
    assert not actions, f"no group for {', '.join(actions)}"
    return text + "\n"


def _row(action: argparse.Action) -> str:
    name = action.dest
    help_text = (action.help or "").replace("%%", "%")
    description, default = re.fullmatch(r"(.*?)(?: \(default: (.*)\))?", help_text).groups()
    config_default = getattr(config.Config(), name, None)
    default = default or (config_default if isinstance(config_default, str) else "")
    flag = f"{action.option_strings[0]} {action.metavar or ''}".rstrip().replace("|", "\\|")
    references = "".join(f" (`docs/{other}.md`)" for other, names in MORE.items() if name in names)
    return (
        f"| `{flag}`<br>`EDGECACHE_{name.upper()}` | {description}{references} | {default} | {LIMITS.get(name, '')} |\n"
    )


def page() -> str:
    """Return the page with its tables regenerated."""
    before, _, rest = PAGE.read_text().partition(BEGIN)
    return before + BEGIN + tables() + END + rest.partition(END)[2]


if __name__ == "__main__":
    PAGE.write_text(page())

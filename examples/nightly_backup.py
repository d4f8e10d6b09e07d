"""Back up a cluster to a dated directory, even while a device sleeps, and delete the backups that newer ones supersede.

    python examples/nightly_backup.py /var/backups/edgecache --keep 7

The node is the one in EDGECACHE_URL, or else the one on this machine. Set EDGECACHE_CLUSTER_KEY if it has a key.

The last backup from before a member vanished or was wiped stays, because it may have the only copy of that member's
entries. It stays until the member returns with its disk, or you delete it. Eviction alone never keeps one. If the
export fails, nothing is deleted. Each backup's nightly.json lists the absent members as `unanswered`; they do not
change the exit status.
"""

import argparse
import json
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

# The output of `edgecache export --json`, plus `members`. Directories without this file are never deleted.
SUMMARY_NAME = "nightly.json"
# Eviction leaves a member full, and a restart frees at most the half that was a second copy in memory.
WIPED_SHARE_MAX = 0.25
# The script of 0.11.0 did not record members, so only the size of its backups can reveal a wiped device.
ENTRIES_SHARE_MIN = 0.9


def has_kept_storage(before: dict[str, Any], after: dict[str, Any] | None) -> bool:
    """Return whether a member is still there, and has not restarted with an emptied disk.

    Wiping the whole data directory changes the member's ID. Losing only the features does not.
    """
    if after is None:
        return False
    expected_bytes = min(before["used_bytes"], after["capacity_bytes"])
    return after["boot"] == before["boot"] or after["used_bytes"] >= WIPED_SHARE_MAX * expected_bytes


def supersedes(newer: dict[str, Any], older: dict[str, Any]) -> bool:
    """Return whether the `newer` backup reached all the storage that the `older` one did."""
    if not set(newer["unanswered"]) <= set(older["unanswered"]):
        return False
    if "members" not in older:
        return newer["entries"] >= ENTRIES_SHARE_MIN * older["entries"]
    members = {member["id"]: member for member in newer.get("members", [])}
    return all(has_kept_storage(member, members.get(member["id"])) for member in older["members"])


def prune(latest: Path, keep: int) -> None:
    """Among the backups up to `latest`, keep the last `keep`, and any other that no remaining one supersedes."""
    kept: list[dict[str, Any]] = []
    for backup in sorted(latest.parent.glob("????-??-??T??????Z"), reverse=True):
        if backup > latest:  # The clock has gone back.
            continue
        try:
            summary = json.loads((backup / SUMMARY_NAME).read_bytes())
        except (OSError, ValueError):
            print(f"{backup} is unfinished or damaged; check it and delete it", file=sys.stderr)
            continue
        if len(kept) >= keep and any(supersedes(newer, summary) for newer in kept):
            (backup / SUMMARY_NAME).unlink()  # A half-deleted backup must not supersede another.
            shutil.rmtree(backup)
        else:
            kept.append(summary)


def run_edgecache(*arguments: str | Path) -> dict[str, Any]:
    """Return the JSON output of a command. If it fails, exit with its status."""
    command = subprocess.run(["edgecache", *arguments, "--json"], stdout=subprocess.PIPE, check=False)
    if command.returncode:
        sys.exit(command.returncode)
    return json.loads(command.stdout)


def main() -> None:
    parser = argparse.ArgumentParser(description="Back up a cluster to a dated directory, and prune earlier backups.")
    parser.add_argument("directory", type=Path)
    parser.add_argument("--keep", type=int, default=7, help="the number of recent backups that always stay")
    arguments = parser.parse_args()
    arguments.directory.mkdir(parents=True, exist_ok=True)
    backup = arguments.directory / time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime())
    summary = run_edgecache("export", backup, "--partial")
    # Asking afterward ensures that a backup never claims a member which was lost while it was being written.
    members = run_edgecache("status")["cluster"]["members"]
    summary["members"] = [member for member in members if member["state"] == "alive"]
    (backup / SUMMARY_NAME).write_text(json.dumps(summary))
    print(f"exported {summary['entries']:,} entries to {backup}")
    prune(backup, arguments.keep)


if __name__ == "__main__":
    main()

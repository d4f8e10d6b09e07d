"""Back up a cluster to a dated directory, even while a device sleeps, and delete the backups that newer ones supersede.

    python examples/nightly_backup.py /var/backups/edgecache --keep 7

The node is the one in EDGECACHE_URL, or else the one on this machine. Set EDGECACHE_CLUSTER_KEY if it has a key.

An older backup is deleted only if a newer one reached all of its members and has at least 90% as many entries, so the
last complete one stays. If the export fails, nothing is deleted. Each backup's nightly.json lists the absent members as
`unanswered`; they do not change the exit status.
"""

import argparse
import json
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

# The output of `edgecache export --json`. Directories without this file are never deleted.
SUMMARY_NAME = "nightly.json"
# The size of a full cache varies a little from night to night. A larger drop may be a wiped or retired device.
ENTRIES_SHARE_MIN = 0.9


def supersedes(newer: dict[str, Any], older: dict[str, Any]) -> bool:
    """Return whether the `newer` backup reached every member that the `older` one did, and is about as large."""
    has_members = set(newer["unanswered"]) <= set(older["unanswered"])
    return has_members and newer["entries"] >= ENTRIES_SHARE_MIN * older["entries"]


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


def main() -> None:
    parser = argparse.ArgumentParser(description="Back up a cluster to a dated directory, and prune earlier backups.")
    parser.add_argument("directory", type=Path)
    parser.add_argument("--keep", type=int, default=7, help="the number of recent backups that always stay")
    arguments = parser.parse_args()
    arguments.directory.mkdir(parents=True, exist_ok=True)
    backup = arguments.directory / time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime())
    export = subprocess.run(["edgecache", "export", backup, "--partial", "--json"], stdout=subprocess.PIPE, check=False)
    if export.returncode:
        sys.exit(export.returncode)
    (backup / SUMMARY_NAME).write_bytes(export.stdout)
    print(f"exported {json.loads(export.stdout)['entries']:,} entries to {backup}")
    prune(backup, arguments.keep)


if __name__ == "__main__":
    main()

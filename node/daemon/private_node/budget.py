"""Chooses the private node's disk budget, and stores it so that it does not depend on who starts the node."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from ....common.private_node import Budget
from ...tiers.disk.capacity import extend_to_fit
from ..user_settings.config import default_disk_bytes
from .directories import list_shared_directories, measure_segments, read_inherited_bytes

DISK_BYTES_MAX: Final = 1024**3
BUDGET_FILE: Final = "private-budget.json"


def choose_budget(data_dir: Path, requested: Budget | None) -> Budget:
    """Return and store the budget for `data_dir`. Only a `requested` one can be too small for the existing entries.

    A request for no disk applies to one node only, and leaves the entries and the stored budget alone.
    """
    path = data_dir.parent / BUDGET_FILE
    stored = Budget.read(path)
    budget = requested or _extend(stored, data_dir)
    if budget.disk_bytes and budget != stored:
        with suppress(OSError):
            budget.write(path)
    return budget


def _extend(stored: Budget | None, data_dir: Path) -> Budget:
    used_bytes = measure_segments(data_dir)
    if stored is None:  # Earlier releases gave each directory its own budget, and they are about to be merged.
        others = set(list_shared_directories(data_dir.parent)) - {data_dir}
        used_bytes += sum(map(measure_segments, others))
        stored = Budget(0)
    disk_bytes = extend_to_fit(stored.disk_bytes, used_bytes)
    if not stored.setting and (default_bytes := min(DISK_BYTES_MAX, default_disk_bytes(data_dir, used_bytes))):
        disk_bytes = max(disk_bytes, default_bytes + read_inherited_bytes(data_dir))
    return Budget(disk_bytes, stored.setting)

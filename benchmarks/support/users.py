"""Lets a benchmark time a user's very first program, which finds no packed tower and no digest of weights."""

from __future__ import annotations

import os
from pathlib import Path

from huggingface_hub import constants


def describe_new_user(directory: Path) -> dict[str, str]:
    """Return the variables that give a process its own cache in `directory`, but the same downloaded models."""
    return {"XDG_CACHE_HOME": str(directory), "HF_HOME": constants.HF_HOME}


def become_new_user(directory: Path) -> None:
    os.environ.update(describe_new_user(directory))

"""Progress display and result files for the simulator's commands."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from ..common.plotting import load_matplotlib
from ..common.progress import ProgressBar
from ..encoder.workbench.outputs import check_writable as check_writable
from ..protocol.errors import InvalidValue

PLOT_SUFFIXES = (".png", ".pdf", ".svg")
PROGRESS_LOG_INTERVAL_S = 30.0


def progress_bar(label: str, *, quiet: bool) -> ProgressBar:
    """Return a progress bar that prints an occasional plain line if standard error is not a terminal."""
    return ProgressBar(label, quiet=quiet, log_interval_s=PROGRESS_LOG_INTERVAL_S)


def check_plot_path(path: Path) -> None:
    """Raise `InvalidValue` unless `path` is writable, has a supported suffix and matplotlib is installed."""
    if path.suffix.lower() not in PLOT_SUFFIXES:
        raise InvalidValue(f"{path}: a plot file must end in one of {', '.join(PLOT_SUFFIXES)}")
    check_writable(path)
    load_matplotlib("figure", "simulations")


def write_json(result: dict[str, Any], path: Path) -> None:
    """Write `result` to `path` as JSON. Any `OSError` raised includes the file name."""
    try:
        path.write_text(json.dumps(result, indent=1) + "\n")
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from None

"""Imports matplotlib, which only the `--plot` options need."""

from __future__ import annotations

import importlib
from typing import Any

from ..protocol.errors import InvalidValue
from .extras import install_command


def load_matplotlib(module: str, extra: str | None = None) -> Any:
    """Return a `module` of matplotlib, such as "pyplot", with a backend that needs no display.

    Raises:
        InvalidValue: If matplotlib is missing. The message says how to install `extra`, or else matplotlib alone.
    """
    try:
        importlib.import_module("matplotlib").use("Agg")
        return importlib.import_module(f"matplotlib.{module}")
    except ImportError as error:
        remedy = "pip install matplotlib" if extra is None else install_command(extra)
        raise InvalidValue(f"--plot needs matplotlib: {remedy}") from error

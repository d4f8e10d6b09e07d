"""The registry of synthetic workloads, and validation of their parameters."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from types import MappingProxyType
from typing import Any

from ...common.command_line import suggest_closest
from ...protocol.errors import InvalidValue
from .cameras import Cameras
from .chat import Chat
from .drones import Drones
from .kiosks import FlashCrowd, Kiosks
from .retail import Retail
from .street import Street
from .video import Video
from .warehouse import Warehouse

WORKLOADS: Mapping[str, type[Any]] = MappingProxyType(
    {
        "retail": Retail,
        "warehouse": Warehouse,
        "street": Street,
        "kiosks": Kiosks,
        "flash-crowd": FlashCrowd,
        "drones": Drones,
        "video": Video,
        "cameras": Cameras,
        "chat": Chat,
    }
)
IDENTICAL_FILES: Mapping[str, str] = MappingProxyType(
    {
        "retail": "the product photographs, and the stored key frames of scenes",
        "warehouse": "the stored images of a map, which the robots look up",
        "street": "the stored crop of each vehicle, which one camera hands to the next",
        "kiosks": "the files of the catalog",
        "flash-crowd": "the files of the catalog and of the spike",
        "drones": "the stored tiles of a map, which the drones look up",
        "video": "no files, except replayed recordings if novel is below 1",
        "cameras": "the stored crop or key frame of each object, which a tracker looks up",
        "chat": "the files that several users attach",
    }
)
"""The files that each workload's devices request byte for byte."""
WITH_CATALOG = tuple(name for name, workload in WORKLOADS.items() if hasattr(workload, "catalog_ids"))
"""The workloads with images that other sites and a library can have. The rest see only their own surroundings."""
_FRACTIONS = ("overlap", "novel", "still", "regulars", "changed", "returns")
ITEMS_MAX = 2**20
"""The limit on products, images, tiles or waypoints, which is more than any site has."""
# All other parameters must be positive. The default upper limit is `ITEMS_MAX`.
_MAY_BE_ZERO = (*_FRACTIONS, "opens", "begins", "pause_s")
_UPPER_LIMITS = MappingProxyType(
    dict.fromkeys(_FRACTIONS, 1) | {"exponent": 10, "opens": 24, "closes": 24, "begins": 24, "promise": 1}
)


def create_workload(name: str, parameters: Mapping[str, Any]) -> Any:
    """Create the workload `name` with `parameters`. Raises `InvalidValue` if the name or a parameter is invalid."""
    if name not in WORKLOADS:
        choices = f"{', '.join(WORKLOADS)}, or a log file"
        raise InvalidValue(f"unknown workload {name!r}; choose from {choices}{suggest_closest(name, WORKLOADS)}")
    defaults = {field.name: field.default for field in fields(WORKLOADS[name])}
    for key, value in parameters.items():
        if key not in defaults:
            raise InvalidValue(
                f"workload {name} has no parameter {key!r}; "
                f"choose from {', '.join(defaults)}{suggest_closest(key, defaults)}"
            )
        if isinstance(defaults[key], str):
            if not isinstance(value, str):
                raise InvalidValue(f"{key} = {value!r} of workload {name}: expected a file name")
            continue
        if isinstance(value, bool) or not isinstance(value, int if isinstance(defaults[key], int) else (int, float)):
            raise InvalidValue(f"{key} = {value!r} of workload {name}: expected a number such as {defaults[key]}")
        maximum, lower_bound = _UPPER_LIMITS.get(key, ITEMS_MAX), "from 0" if key in _MAY_BE_ZERO else "above 0"
        if not (0 <= value <= maximum and (value or key in _MAY_BE_ZERO)):
            expected = "a fraction" if key in _FRACTIONS else "a number"
            raise InvalidValue(f"{key} = {value!r} of workload {name}: expected {expected} {lower_bound} to {maximum}")
    return WORKLOADS[name](**parameters)

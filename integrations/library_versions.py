"""The oldest releases of torch and transformers whose models can be cached."""

from __future__ import annotations

import re
import sys
from typing import Any, Final

from ..client.call_keys.bytecode import package_of

VERSIONS_MIN: Final = {
    "torch": (2, 4),  # Earlier releases cannot report the autocast settings of a given device type.
    "transformers": (4, 52),  # Before that, every model has `generate`, and so looks like a language model.
}


def find_outdated_library(model: Any) -> str | None:
    """Return why the torch module `model` must run uncached, or None if the libraries of its layers are supported."""
    classes = {type(layer) for layer in model.modules()}
    packages = {package_of(base.__module__) for cls in classes for base in cls.__mro__}
    for package, oldest in VERSIONS_MIN.items():
        version = str(getattr(sys.modules.get(package), "__version__", ""))
        numbers = tuple(map(int, re.findall(r"\d+", version)[:2]))
        if package in packages and numbers and numbers < oldest:
            return f"edgecache needs {package} {oldest[0]}.{oldest[1]} or later, but this is {version}"
    return None

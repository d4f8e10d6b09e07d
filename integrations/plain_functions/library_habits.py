"""Lists what a call changes inside ultralytics and sentence-transformers although no result depends on it.

No general rule tells such scratch data from a tracker's state. An attribute that is not listed here therefore counts,
and stops the hits if a call changes it. The lists are those of ultralytics 8.4.190 and sentence-transformers 6.3.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Mapping
from typing import Any, Final

from ...client.call_keys.bytecode import CACHE_ENTRIES_MAX, package_of
from .access_paths import AccessPaths

PREDICTOR: Final = ".predictor"
"""ultralytics populates this attribute, with a copy of the model, in the first call from any function."""

# What a call overwrites before it reads it, or only reports, by the module or the package of a class.
_SCRATCH: Final = {
    "ultralytics.engine.predictor": frozenset({
        "_bases", "_sources", "batch", "dataset", "done_warmup", "imgsz", "pixels", "plotted_img", "results",
        "save_dir", "seen", "source_type", "speed", "stream", "transforms", "txt_path", "vid_writer", "windows",
    }),
    "ultralytics.nn.modules.head": frozenset({"anchors", "shape", "strides"}),
    "sentence_transformers": frozenset({"model_card_data"}),
}  # fmt: skip
# These methods of sentence-transformers start with `self.eval()`.
_EVALUATIONS: Final = frozenset({".encode", ".encode_document", ".encode_query", ".predict", ".rank"})
_INSPECTIONS: Final = frozenset({".device", ".dtype", ".max_seq_length", ".similarity", ".tokenizer"})


@functools.lru_cache(CACHE_ENTRIES_MAX)
def list_scratch(cls: type) -> frozenset[str]:
    """Return the attributes of `cls` that never count."""
    modules = {base.__module__ for base in cls.__mro__}
    return frozenset().union(*(_SCRATCH.get(each, ()) for each in modules | set(map(package_of, modules))))


@functools.lru_cache(CACHE_ENTRIES_MAX)
def list_filters(cls: type) -> Mapping[str, Callable[[Any], object]]:
    """Return the attributes of `cls` that count only in part, each with a function that returns that part."""
    modules = {base.__module__ for base in cls.__mro__}
    if "ultralytics.engine.predictor" in modules:
        return {"args": _select_lasting_arguments, "callbacks": _select_foreign_callbacks}
    return {"callbacks": _select_foreign_callbacks} if "ultralytics.engine.model" in modules else {}


def leaves_training_mode(cls: type, paths: AccessPaths) -> bool:
    """Return whether a model of `cls` switches to evaluation by itself whenever it runs through `paths`."""
    if package_of(cls.__module__) != "sentence_transformers" or () in paths:
        return False
    return {path[0] for path in paths} <= _EVALUATIONS | _INSPECTIONS


def _select_foreign_callbacks(callbacks: Mapping[str, list[object]]) -> object:
    """Leave out the callbacks of ultralytics' logging, which a model's first call adds."""
    selected = []
    for event, functions in callbacks.items():
        for function in functions:
            if not str(getattr(function, "__module__", "")).startswith("ultralytics.utils."):
                selected.append((event, function))
    return selected


def _select_lasting_arguments(arguments: object) -> object:
    """Leave out the arguments that each call resets. In a release that does not name the others, all of them last."""
    names = getattr(sys.modules["ultralytics.engine.model"], "PREDICTOR_SETUP_KEYS", None)
    return arguments if names is None else {name: getattr(arguments, name) for name in names}

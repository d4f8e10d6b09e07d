"""Observes a layer without a hook, which would make a cached model bypass the cache."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.integrations.fake_client import settled


@contextmanager
def layer_calls(layer: Any) -> Iterator[list[int]]:
    """Yield a list that receives the batch size of each call of `layer`. On exit, wait for background writes.

    The calls of the independence test count too. It runs a copy of the layer, which shares the weight matrices.
    """
    code, sizes = inspect.unwrap(type(layer).forward).__code__, []

    weights = set(layer.parameters())

    def is_watched(other: Any) -> bool:
        return other is layer or not weights.isdisjoint(other.parameters())

    def observe(frame: Any, *_: object) -> None:
        if frame.f_code is code and is_watched(frame.f_locals["self"]):
            sizes.append(len(frame.f_locals[code.co_varnames[1]]))

    previous = sys.gettrace()
    sys.settrace(observe)
    try:
        yield sizes
    finally:
        sys.settrace(previous)
        settled()

"""Observes a layer without a hook, which would make a cached model bypass the cache."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tests.client.integrations.fake_client import settled


@contextmanager
def layer_calls(layer: Any) -> Iterator[list[int]]:
    """Yield a list that receives the batch size of each call of `layer`. On exit, wait for background writes."""
    code, sizes = inspect.unwrap(type(layer).forward).__code__, []

    def observe(frame: Any, *_: object) -> None:
        if frame.f_code is code and frame.f_locals["self"] is layer:
            sizes.append(len(frame.f_locals[code.co_varnames[1]]))

    previous = sys.gettrace()
    sys.settrace(observe)
    try:
        yield sizes
    finally:
        sys.settrace(previous)
        settled()

"""Caches the llama-cpp-python chat handlers that a program creates."""

from __future__ import annotations

from ..engines.llama_cpp_handler import patch_handler
from .automatic_cache import AutomaticCache
from .tally import Tally, record


def cache_handler(handler: object, directory: str, runtime: str) -> None:
    patch_handler(handler, AutomaticCache(type(handler).__name__, directory))
    if runtime == "native":
        record(directory, Tally(notes=["--runtime native does not apply to llama.cpp"]))

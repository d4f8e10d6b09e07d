"""The version of edgecache. `pyproject.toml` repeats it."""

VERSION = "0.11.0"

"""The version of edgecache. `pyproject.toml` repeats it."""

VERSION = "0.8.0"

"""The version of edgecache. `pyproject.toml` repeats it."""

VERSION = "0.9.0"

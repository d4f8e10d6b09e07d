"""The version of edgecache. `pyproject.toml` repeats it."""

VERSION = "0.10.0"

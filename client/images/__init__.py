"""Converts the image types that callers pass into bytes and digests. Start with `snapshot.py`."""

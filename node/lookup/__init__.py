"""The read and write paths of the cache. Start with `lookup.py`."""

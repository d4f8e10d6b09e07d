"""Gossiped directories, which find a copy of a key on a node that does not own it. Start with `directory.py`."""

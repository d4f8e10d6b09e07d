"""Checks the write guarantees in docs/consistency.md against randomized histories. Start with `checker.py`."""

"""Checks the write guarantees in docs/consistency.md against randomized histories."""

"""Checks the write guarantees in docs/trust.md against randomized histories."""

"""Eviction policies for the memory tier. Start with `policy.py`, which defines the interface and terms."""

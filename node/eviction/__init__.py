"""Eviction policies for the memory and disk tiers. `policy.py` defines the interface and terminology."""

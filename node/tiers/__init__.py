"""The data directory, and feature storage in three tiers: memory, disk and cloud. Start with `tiered_store.py`."""

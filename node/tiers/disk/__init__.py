"""The disk tier: a slab store with background writes. Start with `disk_store.py`."""

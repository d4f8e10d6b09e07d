"""The memory tier and its arena allocator, which shrink under memory pressure. Start with `memory_store.py`."""

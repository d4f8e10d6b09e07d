"""Trace-driven evaluation of eviction policies and prefetching. Start with `policies.py`."""

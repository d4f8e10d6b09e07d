"""Trace-driven evaluation of eviction policies and prefetching."""

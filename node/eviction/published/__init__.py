"""Policies from the literature, used as baselines and selectable with `--eviction`. Start with `fifo.py`."""

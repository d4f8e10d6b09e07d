"""Predicts the next requests of each stream and loads their features into memory. Start with `runner.py`."""

"""A vision transformer runtime that needs only numpy and returns the same bits on every CPU. Start at `load.py`."""

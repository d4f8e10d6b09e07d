"""Object storage for features: backends, object naming and the pack file format.

Start with `base.py`, which defines the interface. `factory.py` chooses the backend for a URL.
"""

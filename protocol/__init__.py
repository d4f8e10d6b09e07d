"""Wire and storage formats, with no I/O. This package does not depend on nodes or encoders.

Start with `keys.py` and `payload.py`, which define a cache entry. `messages` holds the peer protocol, and `api.py` the
JSON bodies of the HTTP API.
"""

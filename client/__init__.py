"""The Python client library and the `edgecache` command. Start with `client.py`, which is the public API.

`core.py` holds what it shares with the blocking `sync.py`. Each call becomes a request (`requests.py`, `puts.py`),
which `pipeline.py` sends over the cheapest of the `transports`. `integrations` implements `edgecache.cached`.
"""

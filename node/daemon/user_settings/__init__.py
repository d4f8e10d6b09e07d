"""Reads the flags, environment variables and TOML file of `edgecache-node` into a `Config`. Start with `config.py`.

A `Config` holds what the user asked for. `resolve.py` fills in the rest to produce the node's `Settings`.
"""

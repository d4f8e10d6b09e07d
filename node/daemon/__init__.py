"""Runs a node as a real process: its sockets, files and signals. Start with `process.py`.

`private_process.py` runs the private node, which `edgecache.cached` starts for a user who has no other.
"""

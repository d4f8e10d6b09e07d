"""Serves the binary protocol and shared memory.

Start with `responder.py` for the requests of peers, or with `client_handler.py` for those of clients.
"""

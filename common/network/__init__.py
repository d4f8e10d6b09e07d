"""Connections to nodes: TCP, TLS, request deadlines and resumable transfers.

Start with `base.py`, which defines the interfaces, and `peer_connection.py`, which sends a request.
"""

"""Requests to other nodes: which peers to query, how long to wait, and which node encodes an image."""

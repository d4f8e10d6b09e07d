"""Sends puts and deletes to the cluster and the cloud, and applies them here.

Start with `coordinator.py` for a put, or with `deleter.py` for a delete.
"""

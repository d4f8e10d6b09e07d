"""Replicates entries to their nodes on the hash ring after writes, after membership changes and before shutdown.

Start with `replicator.py`.
"""

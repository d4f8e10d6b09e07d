"""Cluster membership: which nodes are alive, which keys they store, and which keys they own on the hash ring."""

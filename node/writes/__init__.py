"""Puts and deletes: their coordination across the cluster, and their effect on this node."""

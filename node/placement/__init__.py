"""Replicates features to their nodes on the hash ring after writes, membership changes and before shutdown."""

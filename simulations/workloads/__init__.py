"""Synthetic workloads modeled on real deployments, and readers for recorded ones.

Start with `catalog.py`, which lists the synthetic ones, or `log.py`, which reads a user's request log.
"""

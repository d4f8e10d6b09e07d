"""Deterministic simulation of whole clusters: real node code on virtual time and an in-memory network."""

"""Decides which features may still be served, based on encoder versions, tombstones and age."""

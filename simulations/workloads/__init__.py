"""Synthetic workloads modeled on real deployments, and readers for recorded ones."""

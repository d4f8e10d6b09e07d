"""Simulated devices, networks and storage that run on virtual time."""

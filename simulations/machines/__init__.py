"""Simulated devices, networks and storage. Start with `virtual_time.py`, the event loop on which they all run."""

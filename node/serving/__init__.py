"""Serves peers and clients over the binary protocol and shared memory."""

"""Transports from a client to a node: shared memory, socket and HTTP."""

"""Connections to nodes: TCP, TLS, request deadlines and resumable transfers."""

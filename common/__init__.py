"""Code shared by the client and the node: networking, discovery, object stores and utilities."""

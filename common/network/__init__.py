"""One connection to one node: TCP, TLS, deadlines, broken transfers."""

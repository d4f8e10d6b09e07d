"""The node's client and peer APIs. Start with `http/app.py`, which lists the routes.

- `http` serves the HTTP API and the dashboard.
- `binary` serves peers and local clients over the binary protocol and shared memory.
- `operations` validates and runs client requests for both, so that the transport never changes an answer.
"""

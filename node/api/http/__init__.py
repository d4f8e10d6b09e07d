"""The node's HTTP API and dashboard. Start with `app.py`, which lists the routes."""

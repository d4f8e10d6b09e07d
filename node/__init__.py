"""The cache server. Start with `lookup/lookup.py`, which shows how a request for features is served."""

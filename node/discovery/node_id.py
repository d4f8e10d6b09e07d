"""The type of a node's ID, which `tiers/identity.py` generates and keeps across restarts."""

NodeId = str

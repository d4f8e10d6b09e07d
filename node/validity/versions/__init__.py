"""The encoders that a node knows, and their current versions. Start with `versions.py`.

Membership gossips this state, and `encoders` changes it.
"""

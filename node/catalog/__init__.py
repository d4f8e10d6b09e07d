"""The encoders that a node knows, and their current versions. Membership gossips this state; `encoders` changes it."""

"""The subprocess that runs a node's encoder, and its supervisor."""

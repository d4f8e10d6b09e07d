"""Code that the client, the node and the encoder share.

The modules are independent utilities. Start with `network` for connections between nodes, `discovery` for finding
them, or `objectstore` for the cloud tier's storage.
"""

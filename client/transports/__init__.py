"""Transports from a client to a node. Start with `http.py`, which tries the nodes that `node_selector.py` chooses.

`socket.py` and `shared_memory.py` are faster, but reach only the current node. `current_node.py` keeps them open.
"""

"""The subprocess that runs a node's encoder, and its supervisor.

Start with `worker.py`, which is the node's side. `worker_main.py` runs in the subprocess.
"""

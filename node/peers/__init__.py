"""Works with the other members of the cluster. Start with `peer_selector.py`, which chooses the peers to query.

- `roster.py` wires discovery, the directories and anti-entropy (`write_sync.py`) into one view of the cluster.
- `peer_client.py` sends requests to members, and `cost_model.py` weighs a fetch against encoding locally.
- `reachability.py` decides whether enough members have responded for a miss to be certain.
- `work_sharing` prevents duplicate encodes, and finds the member that would finish first.
- `replication` copies entries to their nodes on the ring.
"""

"""The consistent-hash ring, which chooses the owner and replicas of each key. Start with `ring.py`.

`peers/replication` sends the copies there.
"""

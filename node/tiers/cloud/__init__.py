"""The cloud tier, backed by an object store or a cloud node. Start with `cloud_tier.py`."""

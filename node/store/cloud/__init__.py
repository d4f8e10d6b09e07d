"""The cloud tier, backed by an object store or a cloud node."""

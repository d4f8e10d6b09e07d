"""The disk tier: a slab store with background writes."""

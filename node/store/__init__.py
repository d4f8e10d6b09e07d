"""Feature storage in three tiers: memory, disk and cloud."""

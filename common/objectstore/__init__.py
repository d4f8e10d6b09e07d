"""Object storage for features: backends, object naming and the pack file format."""

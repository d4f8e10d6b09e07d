"""`edgecache put` and `encode`."""

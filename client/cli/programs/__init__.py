"""`edgecache run`."""

"""`edgecache similar` and `browse`."""

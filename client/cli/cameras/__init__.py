"""`edgecache watch`."""

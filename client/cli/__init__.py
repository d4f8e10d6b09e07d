"""The `edgecache` command."""

"""The Python client library and the `edgecache` command."""

"""The `edgecache-encoder` command, which benchmarks, tunes, exports and trains encoders. Start with `cli.py`."""

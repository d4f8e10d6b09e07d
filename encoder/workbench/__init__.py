"""The `edgecache-encoder` command, which benchmarks, tunes, exports and trains encoders."""

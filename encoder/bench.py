"""Entry point of `python -m edgecache.encoder.bench`, implemented in `worker/bench.py`."""

from __future__ import annotations

from .worker.bench import main

if __name__ == "__main__":
    main()

"""Entry point of `python -m edgecache.encoder.train_tiny`, implemented in `workbench/train_tiny.py`."""

from __future__ import annotations

from .workbench.train_tiny import main

if __name__ == "__main__":
    main()

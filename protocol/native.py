"""The optional C extension. Check `is_built` before use; callers otherwise fall back to slower numpy code.

`_native.pyi` documents the functions. Set `EDGECACHE_NATIVE=0` to disable the extension for comparison.
"""

from __future__ import annotations

import os

__all__ = [
    "convert",
    "decode",
    "encode",
    "fence",
    "has_shared",
    "is_body_valid",
    "is_built",
    "load_acquire",
    "measure",
    "pack_arrow_bmp",
    "pack_bmp",
    "quantize_embedding",
    "read_cached",
    "read_payloads",
    "read_shared",
    "scan_codes",
    "scan_slots",
    "store_release",
]

is_built = False
if os.environ.get("EDGECACHE_NATIVE") != "0":
    try:
        from ._native import (
            convert,
            decode,
            encode,
            fence,
            has_shared,
            is_body_valid,
            load_acquire,
            measure,
            pack_arrow_bmp,
            pack_bmp,
            quantize_embedding,
            read_cached,
            read_payloads,
            read_shared,
            scan_codes,
            scan_slots,
            store_release,
        )

        is_built = True
    except ImportError:  # Installed without a compiler, or built for another CPU.
        pass

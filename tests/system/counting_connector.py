"""edgecache's vLLM connector, extended to append a line to the file $ENCODED for each image that a worker encodes."""

from __future__ import annotations

import os
from pathlib import Path

from edgecache import vllm_connector


class EdgecacheConnector(vllm_connector.EdgecacheConnector):
    def save_caches(self, encoder_cache, mm_hash, **kwargs) -> None:
        super().save_caches(encoder_cache, mm_hash, **kwargs)
        with Path(os.environ["ENCODED"]).open("a") as file:
            print(mm_hash, tuple(encoder_cache[mm_hash].shape), file=file)

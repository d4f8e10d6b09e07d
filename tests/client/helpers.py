"""Sample entries and an unreachable node for the client's tests."""

from __future__ import annotations

import os
from typing import Any

import numpy as np
from edgecache.protocol.keys import digest_of

PHOTO = b"\xff\xd8\xff a photograph"
DIGEST = digest_of(PHOTO)
ARRAY = np.linspace(-1, 1, 24, dtype=np.float32).reshape(3, 8)
MINE: Any = {"encoder": "mine", "version": "1"}
NOWHERE = "http://127.0.0.1:1"  # Nothing listens on this port.


def environment_without_certificates() -> dict[str, str]:
    """Return an environment for a new interpreter in which importing aiohttp does not parse the system's CA bundle."""
    return {**os.environ, "SSL_CERT_FILE": os.devnull}

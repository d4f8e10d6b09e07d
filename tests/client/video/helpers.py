"""An encoder that runs in the client, and the URL of a node that refuses connections."""

from __future__ import annotations

from typing import Any

import numpy as np

from .web_camera import REFUSING

NOWHERE = f"http://{REFUSING}"


def encode(image: Any) -> Any:
    """Return features that depend only on the scene."""
    return np.asarray(image)[10::20, 10::20, :].reshape(6, -1).astype(np.float32) - 127


MINE: Any = {"encode": encode, "encoder": "mine", "version": "1"}

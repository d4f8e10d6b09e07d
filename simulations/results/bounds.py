"""Upper bounds on hit rates, which follow from the requests alone and need no simulation."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from ..workloads.requests import Requests


def find_possible_hits(
    requests: Requests, sent: NDArray[np.bool_] | slice = slice(None)
) -> dict[str, NDArray[np.bool_]]:
    """Return, for each setup, which `sent` requests would hit with unbounded caches and instant transfers."""
    images = requests.images[sent]
    at_site = _is_repeat(images)
    anywhere = at_site.copy()
    if requests.shared_at is not None:
        anywhere |= requests.shared_at[images] <= requests.times[sent]
    if requests.in_library is not None:
        anywhere |= requests.in_library[images]
    on_device = _is_repeat(images * (requests.devices.max(initial=0) + 1) + requests.devices[sent])
    return {"local": on_device, "cluster": at_site, "cluster_cloud": anywhere}


def _is_repeat(keys: NDArray[np.int64]) -> NDArray[np.bool_]:
    is_repeat = np.ones(len(keys), bool)
    is_repeat[np.unique(keys, return_index=True)[1]] = False
    return is_repeat

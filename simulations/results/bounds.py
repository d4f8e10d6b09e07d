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
    anywhere = at_site | find_in_bucket(requests)[sent]
    on_device = _is_repeat(images * (requests.devices.max(initial=0) + 1) + requests.devices[sent])
    return {"local": on_device, "cluster": at_site, "cluster_cloud": anywhere}


def find_in_bucket(requests: Requests) -> NDArray[np.bool_]:
    """Return which requests are for an image that the library has, or that another site has already requested."""
    in_bucket = np.zeros(len(requests), bool)
    if requests.shared_at is not None:
        in_bucket |= requests.shared_at[requests.images] <= requests.times
    if requests.in_library is not None:
        in_bucket |= requests.in_library[requests.images]
    return in_bucket


def _is_repeat(keys: NDArray[np.int64]) -> NDArray[np.bool_]:
    is_repeat = np.ones(len(keys), bool)
    is_repeat[np.unique(keys, return_index=True)[1]] = False
    return is_repeat

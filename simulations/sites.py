"""The other sites that share the bucket. They are not simulated: each only adds the images that it requests."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from ..protocol.errors import InvalidValue
from .workloads.log import normalize_site
from .workloads.requests import REQUESTS_MAX, SHARED_IDS_END, Requests, Workload

LISTED_SITES_MAX = 10


def generate_sites(workload: Workload, sites: int, devices: int, hours: float, seed: int) -> Requests:
    """Return the first site's requests, and when any other site first requests each of their images.

    Each site is an independent run of `workload`, so the first one's requests do not depend on the number of sites.
    """
    own = workload.requests(devices, hours, np.random.default_rng([seed, 1]))
    if sites == 1 or not len(own):
        return own
    if (total := sites * len(own)) > REQUESTS_MAX:
        raise InvalidValue(f"{sites:,} sites make {total:,} requests, at most {REQUESTS_MAX:,}: reduce sites or hours")
    shared_at = np.full(len(own.ids), np.inf)
    for site in range(1, sites):
        other = workload.requests(devices, hours, np.random.default_rng([seed, 1, site]))
        first_times = other.times[np.unique(other.images, return_index=True)[1]]
        _, ours, theirs = np.intersect1d(own.ids, other.ids, assume_unique=True, return_indices=True)
        shared_at[ours] = np.minimum(shared_at[ours], first_times[theirs])
    shared_at[own.ids >= SHARED_IDS_END] = np.inf  # Sites number their own images alike, but these are different.
    return replace(own, shared_at=shared_at)


def find_site(log: Requests, name: str) -> int:
    """Return the number of the site `name`, or of the busiest if that is empty. Raises `InvalidValue` if unknown."""
    if not name:
        return 0 if log.sites is None else int(np.bincount(log.sites).argmax())
    if not any(log.site_names):
        raise InvalidValue(f"site = {name!r}: the log names no sites. Add a site column to it.")
    for number, logged in enumerate(log.site_names):
        if normalize_site(logged) == normalize_site(name):
            return number
    listed = ", ".join(repr(logged[:40]) for logged in log.site_names[:LISTED_SITES_MAX])
    more = ", …" if len(log.site_names) > LISTED_SITES_MAX else ""
    raise InvalidValue(f"unknown site {name!r}; choose from {listed}{more}")


def select_site(log: Requests, name: str, sites: int) -> Requests:
    """Return the requests of one site (see `find_site`), and when the first `sites` - 1 others request each image."""
    own = find_site(log, name)
    if log.sites is None:
        return log
    others = [site for site in range(len(log.site_names)) if site != own]
    is_own = log.sites == own
    is_other = np.isin(log.sites, others[: sites - 1])
    times = log.times - log.times[is_own][0]
    shared_at = np.full(len(log.ids), np.inf)
    np.minimum.at(shared_at, log.images[is_other], times[is_other])
    used, devices = np.unique(log.devices[is_own], return_inverse=True)
    return replace(
        log,
        times=times[is_own],
        devices=devices,
        images=log.images[is_own],
        sites=None,
        device_names=[log.device_names[device] for device in used],
        shared_at=shared_at,
    )

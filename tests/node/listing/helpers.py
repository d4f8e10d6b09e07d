"""Entries to list, and requests that list them."""

from __future__ import annotations

import itertools
import math

import numpy as np
from edgecache.protocol import messages
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, SearchableKey
from edgecache.protocol.labels import ImageLabel
from edgecache.protocol.listing import POSITION_END, Cursor
from edgecache.simulations.cluster import Cluster

ENCODERS = EncoderIdentity.declared("mine", "1"), EncoderIdentity.declared("yours", "1")
LISTING_IDS = itertools.count(100)
MINE, LABELS = ENCODERS[0], [ImageLabel("a.jpg")]


def payload(number, encoder=ENCODERS[0], kind=SearchableKey, value=1.0):
    # Invented digests that share a long prefix must still spread over the pages.
    return payloads.encode(np.full((1, 4), value, np.float32), kind(number.to_bytes(32, "big"), encoder), exact=True)


def bare_cluster(size, **options):
    return Cluster(size, encoder=lambda index: None, **options)


async def list_pages(nodes, limit=1000, where=None, bytes_max=math.inf, prefixes=()):
    """Return all pages, asking the `nodes` in turn."""
    pages, cursor = [], Cursor(next(LISTING_IDS))
    while cursor is not None:
        lister = nodes[len(pages) % len(nodes)].lister
        pages.append(await lister.list_page(ENCODERS, cursor, limit, where, bytes_max, prefixes=prefixes))
        cursor = pages[-1].cursor and Cursor.parse(pages[-1].cursor.format())
    return pages


def keys_of(pages):
    return sorted(entry.key.packed for page in pages for entry in page.entries)


def request(listing=1, encoder=MINE, **options):
    return messages.ListEntries(listing, encoder.digest, 0, POSITION_END, 1000, 1000, **options)

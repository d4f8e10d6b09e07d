"""The job whose node has a card with slow syncs. No release reports its syncs, so its interpreter counts them."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

from .counts import SYNCS, WRONG
from .model import features_of, make_digests
from .site import Device, Site

DEVICE = Device("workstation", 64, 256)
SYNC_S = 0.05
SINGLE, CONCURRENT, WRITERS = 80, 160, 8

_SITECUSTOMIZE = """
import os
import time

def sync(descriptor):
    with open({tally!r}, "ab") as tally:
        tally.write(b".")
    time.sleep({sync_s})

os.fsync = os.fdatasync = sync
"""


def slow_card(site: Site) -> None:
    """Copies of indexed files get their labels, first one at a time and then eight at a time."""
    tally = site.directory / "syncs"
    hooks = site.directory / "hooks"
    hooks.mkdir()
    (hooks / "sitecustomize.py").write_text(_SITECUSTOMIZE.format(tally=str(tally), sync_s=SYNC_S))
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(hooks), os.environ.get("PYTHONPATH")]))
    site.start(DEVICE)
    digests = make_digests(SINGLE + CONCURRENT)
    client = site.connect(DEVICE)
    for digest in digests:
        client.put(digest, features_of(digest, (1, 768)), fill=True)
        client.label(digest, name=f"photos/{digest}.jpg")
    site.begin()
    client = site.connect(DEVICE)
    earlier = tally.stat().st_size
    for writers, part in (1, digests[:SINGLE]), (WRITERS, digests[SINGLE:]):
        with ThreadPoolExecutor(writers) as pool:
            list(pool.map(lambda digest: client.label(digest, name=f"copies/{digest}.jpg"), part))
    site.counts[SYNCS] = tally.stat().st_size - earlier
    site.counts[WRONG] += len(digests) - sum(len(entry.labels) == 2 for entry in client.entries())
    site.finish(digests, copies=1)

"""Extracting embeddings from stored entries."""

import pytest
from edgecache.node.search.search_spaces import FeatureSpace
from edgecache.protocol import native
from edgecache.protocol import payload as payloads

from tests.spies import watch

from .helpers import ENCODER, VECTORS, key


@pytest.mark.skipif(not native.is_built, reason="needs the C extension")
def test_only_the_first_entry_of_a_format_is_parsed_in_python(monkeypatch):
    entries = [bytes(payloads.encode(VECTORS[None, number], key(number), exact=True).data) for number in range(10)]
    parses = watch(monkeypatch, payloads, "parse")
    rows = FeatureSpace(ENCODER.digest, "mean", 256).extract([key(number).digest for number in range(10)], entries)
    assert rows.vectors == pytest.approx(VECTORS[:10], abs=1e-6)
    assert parses.call_count == 1

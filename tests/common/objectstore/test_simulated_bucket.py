"""The bucket that simulations use passes the tests of the real object stores. It has no ETags."""

import pytest
from edgecache.simulations.machines import bucket

from .test_base import (  # noqa: F401
    test_bulk_delete_ignores_missing_objects,
    test_empty_object_exists,
    test_list_returns_only_objects_under_prefix,
    test_object_exists_until_deleted,
)


@pytest.fixture
def objects(monkeypatch):
    monkeypatch.setattr(bucket, "LATENCY_S", (0, 0))
    return bucket.BucketClient(bucket.Bucket())

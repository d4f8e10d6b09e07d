"""Multipart uploads and versioned buckets, against the fake S3 server."""

from __future__ import annotations

import time

import pytest
from edgecache.common.objectstore import base, obstore_adapter
from edgecache.common.objectstore.factory import open_object_store
from edgecache.node.tiers.cloud.object_backend import ObjectBackend

from tests.common.objectstore.s3 import BUCKET, S3
from tests.node.tiers.cloud.helpers import payload


async def test_parts_are_sent_in_turn_and_only_a_failed_one_is_repeated(
    s3: S3, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(obstore_adapter, "PART_BYTES", 1000)
    s3.failing_parts, data = {2}, bytes(range(256)) * 19
    await open_object_store(f"s3://{BUCKET}").put("large", data)
    assert [number for number, _ in s3.parts] == [1, 2, 2, 3, 4, 5]
    assert s3.held["large"] == data


def test_slowest_part_can_be_retried_before_its_signature_expires() -> None:
    assert base.REQUEST_TIMEOUT_S < base.RETRY_TIMEOUT_S < 15 * 60


@pytest.mark.parametrize("version", ["null", "3HL4kqtJ"])
async def test_versioned_bucket_is_reported_and_gets_no_needless_delete_markers(
    s3: S3, version: str, caplog: pytest.LogCaptureFixture
) -> None:
    s3.version = version
    backend = ObjectBackend(open_object_store(f"s3://{BUCKET}"), time.monotonic)
    for _ in range(2):
        await backend.put(payload(1).key.packed, payload(1).data, 0, must_replace=True)
    await backend.remove([payload(2).key.packed])
    await backend.remove_encoder(bytes(32))
    assert {method for method, _ in s3.calls} == {"GET", "HEAD", "PUT"}
    assert caplog.text.count("noncurrent versions") == (version != "null")
